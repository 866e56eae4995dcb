apiVersion: v2
name: magnetar
description: A streaming platform in Python, with its bookies, brokers, metadata store and console
type: application
version: 0.7.0
appVersion: "0.7.0"
kubeVersion: ">=1.33.0-0"
