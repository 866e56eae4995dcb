{{- if .Values.monitoring }}
{{- $name := include "magnetar.name" . }}
{{- if .Values.security.issuer }}
{{- $stored := dig "data" "token" "" (lookup "v1" "Secret" .Release.Namespace (printf "%s-metrics" $name)) }}
# Only scrapes that present this token get the series with the names of topics and subscriptions.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-metrics
  labels:
    {{- include "magnetar.labels" (dict "root" . "role" "monitoring") | nindent 4 }}
data:
  token: {{ $stored | default (randAlphaNum 40 | b64enc) | quote }}
---
{{- end }}
{{- range $role := list "metadata" "bookie" "broker" }}
{{- if not (and (eq $role "metadata") (eq $.Values.metadata.kind "external")) }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}-{{ $role }}
  labels:
    {{- include "magnetar.labels" (dict "root" $ "role" $role) | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "magnetar.selector" (dict "root" $ "role" $role) | nindent 6 }}
  endpoints:
    - port: http
      {{- if and $.Values.security.issuer (not (and (eq $role "metadata") (eq $.Values.metadata.kind "etcd"))) }}
      scheme: https
      tlsConfig:
        serverName: {{ $name }}-{{ $role }}.{{ $.Release.Namespace }}.svc
        ca:
          secret: {name: {{ $name }}-ca, key: tls.crt}
      {{- if eq $role "broker" }}
      authorization:
        credentials: {name: {{ $name }}-metrics, key: token}
      {{- end }}
      {{- end }}
      relabelings:
        # The alert rules select series by this job label.
        - {targetLabel: job, replacement: magnetar-{{ $role }}{{ if ne $role "metadata" }}s{{ end }}}
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
---
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels:
    {{- include "magnetar.labels" (dict "root" . "role" "monitoring") | nindent 4 }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  labels:
    {{- include "magnetar.labels" (dict "root" . "role" "monitoring") | nindent 4 }}
    grafana_dashboard: "1"
data:
  magnetar.json: |-
    {{- .Files.Get "files/magnetar.json" | nindent 4 }}
{{- end }}
