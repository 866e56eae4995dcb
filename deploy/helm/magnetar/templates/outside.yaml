{{- define "magnetar.balancer" -}}
{{- $part := dict "root" .root "role" "broker" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .pod | default (include "magnetar.name" .root) }}-outside
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
  annotations:
    external-dns.alpha.kubernetes.io/hostname: {{ .hosts | uniq | join "," }}
    {{- range $key, $value := .root.Values.outside.annotations }}
    {{ $key }}: {{ $value | quote }}
    {{- end }}
spec:
  type: LoadBalancer
  {{- include "magnetar.ipFamilies" .root }}
  {{- if .pod }}
  publishNotReadyAddresses: true
  {{- end }}
  {{- with .root.Values.outside.networks }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- include "magnetar.selector" $part | nindent 4 }}
    {{- with .pod }}
    statefulset.kubernetes.io/pod-name: {{ . }}
    {{- end }}
  ports:
    {{- range $name, $port := .ports }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
{{- end }}

{{- $brokers := .Values.brokers }}
{{- $host := include "magnetar.outsideHost" . }}
{{- $domain := include "magnetar.domain" . }}
{{- if $host }}
{{- $ports := dict "clients" 7750 }}
{{- if $brokers.kafka }}{{ $_ := set $ports "kafka-outside" 9094 }}{{ end }}
{{- if $brokers.pulsar }}{{ $_ := set $ports "pulsar-relay" 6651 }}{{ end }}
{{- include "magnetar.balancer" (dict "root" . "hosts" (list $host) "ports" $ports) }}
{{- end }}

{{- /* Kafka's clients cannot be relayed, so they need an address for each broker. */}}
{{- range $n := until (int (max $brokers.replicas $brokers.autoscale.replicas)) }}
{{- $pod := printf "%s-broker-%d" (include "magnetar.name" $) $n }}
{{- $hosts := list }}
{{- $ports := dict }}
{{- if $domain }}
{{- $hosts = append $hosts (printf "%s.%s" $pod $domain) }}
{{- $_ := set $ports "clients" 7750 }}
{{- if $.Values.security.clientCaSecret }}{{ $_ := set $ports "certificates" 7770 }}{{ end }}
{{- if $brokers.kafka }}{{ $_ := set $ports "kafka" 9092 }}{{ end }}
{{- if $brokers.pulsar }}{{ $_ := set $ports "pulsar" 6650 }}{{ end }}
{{- end }}
{{- if and $host $brokers.kafka }}
{{- $hosts = append $hosts (printf "%s.%s" $pod $host) }}
{{- $_ := set $ports "kafka-outside" 9094 }}
{{- end }}
{{- if $hosts }}
{{- include "magnetar.balancer" (dict "root" $ "pod" $pod "hosts" $hosts "ports" $ports) }}
{{- end }}
{{- end }}
