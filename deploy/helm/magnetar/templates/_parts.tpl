{{/* Templates that all roles share. "root" is the chart's own context, "role" one of metadata, bookie, broker,
console, operator. */}}

{{- define "magnetar.name" -}}
{{- if contains "magnetar" .Release.Name }}{{ .Release.Name | trunc 40 | trimSuffix "-" }}
{{- else }}{{ printf "%s-magnetar" (.Release.Name | trunc 31) }}{{ end }}
{{- end }}

{{- define "magnetar.image" -}}
{{- $message := "image.repository is empty: build the image with `docker build --file deploy/Dockerfile --tag REGISTRY/magnetar:0.7.0 .` in a checkout, push it, and set image.repository=REGISTRY/magnetar" }}
{{- printf "%s:%s" (required $message .Values.image.repository) (.Values.image.tag | default .Chart.AppVersion) }}
{{- end }}

{{- define "magnetar.selector" -}}
app.kubernetes.io/name: magnetar
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .role }}
{{- end }}

{{- define "magnetar.labels" -}}
{{ include "magnetar.selector" . }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
{{- end }}

{{/* The address of the metadata store, for servers. */}}
{{- define "magnetar.metadata" -}}
{{- $name := include "magnetar.name" . }}
{{- $secure := .Values.security.issuer }}
{{- $hosts := list }}
{{- if eq .Values.metadata.kind "external" }}{{ $hosts = .Values.metadata.endpoints }}
{{- else if eq .Values.metadata.kind "single" }}
{{- $hosts = list (printf "%s-metadata-0.%s-metadata.%s.svc:%s" $name $name .Release.Namespace (ternary "2381" "2379" (ne $secure ""))) }}
{{- else }}
{{- range $n := until 3 }}{{ $hosts = append $hosts (printf "%s-metadata-%d.%s-metadata.%s.svc:2379" $name $n $name $.Release.Namespace) }}{{ end }}
{{- end }}
{{- printf "%s://%s" (ternary "etcds" "etcd" (ne $secure "")) (join "," $hosts) }}
{{- end }}

{{/* The domain under which external clients reach the brokers, or empty if external access is off. */}}
{{- define "magnetar.domain" -}}
{{- if and .Values.outside.domain (not .Values.security.issuer) }}
{{- fail "outside.domain needs security.issuer: without TLS and tokens, everyone could read and delete messages" }}
{{- end }}
{{- .Values.outside.domain }}
{{- end }}

{{/* The brokers' address, for commands that run within this release. */}}
{{- define "magnetar.servers" -}}
{{- $name := include "magnetar.name" . }}
{{- printf "%s.%s.svc:%s" $name .Release.Namespace (ternary "7850" "7650" (ne .Values.security.issuer "")) }}
{{- end }}

{{/* The name of the one load balancer for external clients, or empty if there is none. */}}
{{- define "magnetar.outsideHost" -}}
{{- if and .Values.security.clientCaSecret (not .Values.security.issuer) }}
{{- fail "security.clientCaSecret needs security.issuer: clients can present certificates only over TLS" }}
{{- end }}
{{- if and .Values.outside.host (not .Values.security.issuer) }}
{{- fail "outside.host needs security.issuer: without TLS and tokens, everyone could read and delete messages" }}
{{- end }}
{{- .Values.outside.host | default "" }}
{{- end }}

{{/* The values under `pods` as JSON, in which those of the role replace the shared ones key by key. With
`helm upgrade --reuse-values`, a release of an older chart has neither. */}}
{{- define "magnetar.podValues" -}}
{{- $sections := dict "metadata" "metadata" "bookie" "bookies" "broker" "brokers" "console" "console" "gateway" "gateway" "backup" "backup" }}
{{- $own := .values | default (get .root.Values (get $sections .role)) | default dict }}
{{- $pods := deepCopy (.root.Values.pods | default dict) }}
{{- range $key, $value := $own.pods }}{{ $_ := set $pods $key $value }}{{ end }}
{{- toJson $pods }}
{{- end }}

{{/* The labels and annotations of a pod. The chart's own, including "labels" and "annotations", take precedence. */}}
{{- define "magnetar.podMetadata" -}}
{{- $pods := include "magnetar.podValues" . | fromJson -}}
labels:
  {{- merge (include "magnetar.labels" . | fromYaml) (.labels | default dict) ($pods.labels | default dict) | toYaml | nindent 2 }}
{{- with merge (dict) (.annotations | default dict) ($pods.annotations | default dict) }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Not empty if every namespace may reach the brokers' HTTP port, as in 0.4.0. Closing it in an upgrade would cut off
the monitoring, and with it the alerts. `helm template` gets no list, so it cannot rule out such an upgrade. */}}
{{- define "magnetar.httpIsOpen" -}}
{{- if not (or .Values.monitoringNamespaces .Values.brokers.pulsar) }}
{{- $policies := lookup "networking.k8s.io/v1" "NetworkPolicy" .Release.Namespace "" }}
{{- if not $policies }}true{{ end }}
{{- range $policies.items }}
{{- if eq .metadata.name (printf "%s-broker" (include "magnetar.name" $)) }}
{{- range .spec.ingress }}
{{- if not .from }}{{ range .ports }}{{ if eq (toString .port) "http" }}true{{ end }}{{ end }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "magnetar.ipFamilies" -}}
{{- with .Values.ipFamilyPolicy }}
  ipFamilyPolicy: {{ . }}
{{- end }}
{{- end }}

{{- define "magnetar.pod" -}}
{{- $pods := include "magnetar.podValues" . | fromJson -}}
enableServiceLinks: false
automountServiceAccountToken: false
{{- with .root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $pods $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
securityContext:
  runAsNonRoot: true
  {{- $user := .root.Values.security.userId | default 65530 }}
  {{- if ne (toString $user) "platform" }}
  runAsUser: {{ int64 $user }}
  runAsGroup: {{ int64 $user }}
  fsGroup: {{ int64 $user }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "magnetar.confined" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "magnetar.resources" -}}
resources:
  requests: {cpu: {{ .cpu | quote }}, memory: {{ .memory | quote }}}
  limits: {memory: {{ .memory | quote }}}
{{- end }}

{{/* Spreads the pods of a role over nodes and zones. */}}
{{- define "magnetar.spread" -}}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels:
        {{- include "magnetar.selector" . | nindent 8 }}
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels:
        {{- include "magnetar.selector" . | nindent 8 }}
affinity:
  podAntiAffinity:
    {{- if and (eq .root.Values.spread "required") (ne .role "broker") }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            {{- include "magnetar.selector" . | nindent 12 }}
    {{- else }}
    # The scheduler ignores both constraints above for nodes without a zone.
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              {{- include "magnetar.selector" . | nindent 14 }}
    {{- end }}
{{- end }}

{{- define "magnetar.podName" -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
{{- end }}

{{/* Refuses to turn TLS off or on in an installed release. Its servers would stop halfway, because the restarted ones
cannot reach the others, and without TLS the metadata store would expose all permissions. `helm template` sees no release. */}}
{{- define "magnetar.keepsTls" -}}
{{- with lookup "v1" "Service" .Release.Namespace (include "magnetar.name" .) }}
{{- $hasTls := false }}
{{- range .spec.ports }}{{ if eq .name "internal" }}{{ $hasTls = true }}{{ end }}{{ end }}
{{- if and $hasTls (not $.Values.security.issuer) }}
{{- fail "this release has TLS, which an upgrade cannot turn off: pass its values with security.issuer again, or use --reuse-values" }}
{{- else if and (not $hasTls) $.Values.security.issuer }}
{{- fail "this release has no TLS, which an upgrade cannot turn on: install another release with the issuer, and upgrade this one with --set security.issuer= --set security.insecure=true" }}
{{- end }}
{{- end }}
{{- end }}

{{/* The variable that lets a server start without TLS and logins. Unlike a setting, it also suits an image of 0.6.0. */}}
{{- define "magnetar.insecure" -}}
{{- include "magnetar.keepsTls" . }}
{{- if .Values.security.insecure }}
- {name: MAGNETAR_INSECURE, value: "true"}
{{- else if and (not .Values.security.issuer) .Release.IsUpgrade }}
{{- fail "the values have no security.issuer: if this release has TLS, pass its values again or use --reuse-values; if it has none, which an upgrade does not change, confirm that with --set security.insecure=true" }}
{{- else if not .Values.security.issuer }}
{{- fail "every pod that reaches the brokers could read and delete messages: turn on TLS and tokens with --set security.issuer=NAME (see docs/operations/kubernetes.md), or do without them with --set security.insecure=true" }}
{{- end }}
{{- end }}

{{/* Renders a role's settings as environment variables, sorted by name. */}}
{{- define "magnetar.settings" -}}
{{- $role := .role }}
{{- range $key, $value := .settings }}
- name: MAGNETAR_{{ upper $role }}__{{ upper $key }}
  {{- /* Helm reads every number in a values file as a float, and prints large floats with an exponent. */}}
  {{- $isWhole := and (kindIs "float64" $value) (eq (floor $value) $value) }}
  value: {{ ternary (int64 $value) $value $isWhole | toString | quote }}
{{- end }}
{{- end }}

{{- define "magnetar.tlsMount" -}}
{{- if .root.Values.security.issuer }}
- name: tls
  mountPath: /etc/magnetar/tls
  readOnly: true
{{- end }}
{{- end }}

{{- define "magnetar.tlsVolume" -}}
{{- if .root.Values.security.issuer }}
{{- $name := include "magnetar.name" .root }}
- name: tls
  projected:
    defaultMode: 0440
    sources:
      - secret:
          name: {{ $name }}-{{ .role }}-tls
          items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
      # Pods trust only the CA of this release. The ca.crt that cert-manager writes is the root of the whole chain,
      # which also verifies the certificates of every other release under the same issuer.
      - secret:
          name: {{ $name }}-ca
          items: [{key: tls.crt, path: ca.crt}]
      {{- if and .root.Values.monitoring (eq .role "broker") }}
      - secret:
          name: {{ $name }}-metrics
          items: [{key: token, path: metrics.token}]
      {{- end }}
{{- end }}
{{- end }}

{{- define "magnetar.claim" -}}
metadata:
  name: {{ .name | default "data" }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .storageClass }}
  storageClassName: {{ . }}
  {{- end }}
  resources: {requests: {storage: {{ .size }}}}
{{- end }}

{{- define "magnetar.dnsDelay" -}}
{{- ternary .Values.dnsDelaySeconds 35 (hasKey .Values "dnsDelaySeconds") }}
{{- end }}

{{/* The probes on a role's HTTP port. Startup may take 10 minutes if a large log must be replayed after a crash. */}}
{{- define "magnetar.probes" -}}
startupProbe:
  httpGet: {path: /livez, port: http}
  periodSeconds: 5
  failureThreshold: 120
livenessProbe:
  httpGet: {path: /livez, port: http}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 3
readinessProbe:
  httpGet: {path: {{ .ready | quote }}, port: http}
  {{- with .delay }}
  initialDelaySeconds: {{ . }}
  {{- end }}
  periodSeconds: 5
  timeoutSeconds: 5
{{- end }}

{{/* The options for the `magnetar` command when it runs in this release. */}}
{{- define "magnetar.operator" -}}
- --server
- {{ include "magnetar.servers" . }}
{{- if .Values.security.issuer }}
- --ca
- /etc/magnetar/tls/ca.crt
- --certificate
- /etc/magnetar/tls
{{- end }}
{{- end }}
