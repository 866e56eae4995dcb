{{- if .Values.networkPolicies }}
{{- $name := include "magnetar.name" . }}
{{- $secure := ne .Values.security.issuer "" }}
{{- $roles := list "bookie" }}
{{- if ne .Values.metadata.kind "external" }}{{ $roles = append $roles "metadata" }}{{ end }}
{{- range $role := $roles }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-{{ $role }}
  labels:
    {{- include "magnetar.labels" (dict "root" $ "role" $role) | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "magnetar.selector" (dict "root" $ "role" $role) | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/instance: {{ $.Release.Name }}}
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: In, values: [metadata, bookie, broker, backup]}
    # Metrics and health.
    - ports: [{port: http}]
---
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-broker
  labels:
    {{- include "magnetar.labels" (dict "root" . "role" "broker") | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "magnetar.selector" (dict "root" . "role" "broker") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels: {"{{ $name }}-client": "true"}
      ports: [{port: clients}{{ if .Values.security.clientCaSecret }}, {port: certificates}{{ end }}{{ if .Values.brokers.kafka }}, {port: kafka}{{ end }}{{ if .Values.brokers.pulsar }}, {port: pulsar}{{ end }}]
    {{- if include "magnetar.domain" . }}
    # The load balancers enforce outside.networks, because a pod does not see the client's original address.
    - ports: [{port: clients}{{ if .Values.security.clientCaSecret }}, {port: certificates}{{ end }}{{ if .Values.brokers.kafka }}, {port: kafka}{{ end }}{{ if .Values.brokers.pulsar }}, {port: pulsar}{{ end }}]
    {{- end }}
    {{- if include "magnetar.outsideHost" . }}
    - ports: [{port: clients}{{ if .Values.brokers.kafka }}, {port: kafka-outside}{{ end }}{{ if .Values.brokers.pulsar }}, {port: pulsar-relay}{{ end }}]
    {{- end }}
    {{- if $secure }}
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/instance: {{ .Release.Name }}}
      ports: [{port: internal}]
    {{- end }}
    # Besides the metrics, this port has the schema registry, and Pulsar's admin routes, which can delete topics.
    - ports: [{port: http}]
      {{- if not (include "magnetar.httpIsOpen" .) }}
      from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels: {"{{ $name }}-client": "true"}
        {{- range .Values.monitoringNamespaces }}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ . | quote }}}
        {{- end }}
        {{- if and .Values.monitoring (not .Values.monitoringNamespaces) (not .Values.brokers.pulsar) }}
        - namespaceSelector: {}
          podSelector:
            matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [prometheus, prometheus-agent]}]
        {{- end }}
      {{- end }}
{{- end }}
