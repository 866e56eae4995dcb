{{- if .Values.security.issuer }}
{{- $name := include "magnetar.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $ca := dict "root" . "role" "ca" }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels:
    {{- include "magnetar.labels" $ca | nindent 4 }}
spec:
  isCA: true
  commonName: CA of {{ $name }}
  secretName: {{ $name }}-ca
  duration: 87600h
  # With a new key, the renewed CA would not verify the certificates that are in use.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ .Values.security.issuer }}, kind: {{ .Values.security.issuerKind }}}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  labels:
    {{- include "magnetar.labels" $ca | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-ca}
{{- range $role := list "metadata" "bookie" "broker" "operator" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $role }}
  labels:
    {{- include "magnetar.labels" (dict "root" $ "role" $role) | nindent 4 }}
spec:
  secretName: {{ $name }}-{{ $role }}-tls
  duration: 2160h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  uris: ["spiffe://{{ $.Values.cluster }}/{{ ternary "operator/kubernetes" $role (eq $role "operator") }}"]
  {{- if ne $role "operator" }}
  dnsNames:
    - "*.{{ $name }}-{{ $role }}.{{ $namespace }}.svc"
    # etcd compares wildcards only with a peer's reverse DNS name, which ends in the cluster domain. This name resolves
    # to the addresses of all members, whatever the domain is. Prometheus also verifies it.
    - {{ $name }}-{{ $role }}.{{ $namespace }}.svc
    {{- if eq $role "broker" }}
    - {{ $name }}
    - {{ $name }}.{{ $namespace }}
    - {{ $name }}.{{ $namespace }}.svc
    - {{ $name }}.{{ $namespace }}.svc.{{ $.Values.clusterDomain | default "cluster.local" }}
    - "*.{{ $name }}-broker.{{ $namespace }}.svc.{{ $.Values.clusterDomain | default "cluster.local" }}"
    # This name is for `kubectl port-forward`.
    - localhost
    {{- with include "magnetar.outsideHost" $ }}
    - {{ . }}
    {{- end }}
    {{- range list (include "magnetar.domain" $) (include "magnetar.outsideHost" $) | compact | uniq }}
    - "*.{{ . }}"
    {{- end }}
    {{- end }}
  {{- end }}
  issuerRef: {name: {{ $name }}-ca, kind: Issuer}
{{- end }}
{{- end }}
