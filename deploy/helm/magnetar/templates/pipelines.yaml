{{- $name := include "magnetar.name" . }}
{{- $secure := ne .Values.security.issuer "" }}
{{- $part := dict "root" . "role" "pipeline" }}
{{- range $key, $pipeline := .Values.pipelines }}
{{- if and $secure (not $pipeline.tokenSecret) }}
{{- fail (printf "pipelines.%s.tokenSecret is empty: with security.issuer, set it to a secret that has the pipeline's token under the key `token`" $key) }}
{{- end }}
{{- if and $pipeline.tokenSecret (not $secure) }}
{{- fail (printf "pipelines.%s.tokenSecret needs security.issuer: clients send tokens only over TLS" $key) }}
{{- end }}
{{- $fullName := printf "%s-pipeline-%s" $name $key }}
{{- $replicas := int (dig "replicas" 2 $pipeline) }}
{{- $selector := printf "%s\nmagnetar/pipeline: %q" (include "magnetar.selector" $part) $key }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $fullName }}
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
# Base64 keeps every byte of the file as it is, whatever the file means as YAML or as a template.
binaryData:
  pipeline.py: {{ $pipeline.code | b64enc | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $fullName }}
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  replicas: {{ $replicas }}
  # In a rolling update, a standby with the old code could take over the state that the new code has written.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    metadata:
      {{- /* A change of the code replaces the pods. */}}
      {{- $checksum := dict "checksum/code" (sha256sum $pipeline.code) }}
      {{- $pod := dict "root" $ "role" "pipeline" "values" $pipeline "labels" (dict "magnetar/pipeline" $key) "annotations" $checksum }}
      {{- include "magnetar.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "magnetar.pod" $pod | nindent 6 }}
      {{- with $pipeline.serviceAccount }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- $selector | nindent 14 }}
      containers:
        - name: pipeline
          image: {{ $pipeline.image | default (include "magnetar.image" $) | quote }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args:
            - run
            - /etc/magnetar/pipeline/pipeline.py
            - --http-host
            - "::"
            - --http-port
            - "7620"
            # The default of this option is a quarter of the node's memory, which may exceed the pod's limit.
            - --memory
            - {{ $pipeline.queryMemory | default "256MB" | quote }}
            {{- range $pipeline.args }}
            {{- /* The kubelet would replace $(NAME) with a variable. */}}
            - {{ replace "$" "$$" . | quote }}
            {{- end }}
          # These variables also let commands that are run through `kubectl exec` find the cluster.
          env:
            - {name: MAGNETAR_SERVER, value: "{{ $name }}.{{ $.Release.Namespace }}.svc:{{ ternary "7750" "7650" $secure }}"}
            {{- if $secure }}
            - {name: MAGNETAR_CA, value: /etc/magnetar/access/ca.crt}
            - {name: MAGNETAR_TOKEN_FILE, value: /etc/magnetar/access/token}
            {{- end }}
          {{- with $pipeline.envSecret }}
          envFrom:
            - secretRef: {name: {{ . | quote }}}
          {{- end }}
          ports:
            - {name: http, containerPort: 7620}
          # The port opens after the file is imported, which may take long if the file loads a model.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 120
          # A step that calls a native library can keep Python from responding for a while.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 15
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          {{- include "magnetar.confined" $ | nindent 10 }}
          {{- include "magnetar.resources" (dict "cpu" ($pipeline.cpu | default "250m") "memory" ($pipeline.memory | default "1Gi")) | nindent 10 }}
          volumeMounts:
            - {name: code, mountPath: /etc/magnetar/pipeline, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if $secure }}
            - {name: access, mountPath: /etc/magnetar/access, readOnly: true}
            {{- end }}
      volumes:
        - {name: code, configMap: {name: {{ $fullName }}}}
        - {name: tmp, emptyDir: {}}
        {{- if $secure }}
        # A pipeline runs the user's code, so it gets only its own token and no certificate of the cluster.
        - name: access
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: {{ $name }}-ca
                  items: [{key: tls.crt, path: ca.crt}]
              - secret:
                  name: {{ $pipeline.tokenSecret | quote }}
                  items: [{key: token, path: token}]
        {{- end }}
{{- if gt $replicas 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $fullName }}
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  maxUnavailable: 1
  # A pipeline that keeps failing must not prevent a node from being drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
{{- end }}
{{- end }}
{{- if and .Values.pipelines .Values.networkPolicies }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-pipelines
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "magnetar.selector" $part | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The metrics need no login, and name the pipelines and some of their topics.
    - ports: [{port: http}]
      {{- with .Values.monitoringNamespaces }}
      from:
        - podSelector: {}
        {{- range . }}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ . | quote }}}
        {{- end }}
      {{- end }}
{{- end }}
{{- if and .Values.pipelines .Values.monitoring }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-pipelines
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "magnetar.selector" $part | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      relabelings:
        - {targetLabel: job, replacement: magnetar-pipelines}
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}-pipelines
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  {{- .Files.Get "files/pipeline-alerts.yaml" | nindent 2 }}
{{- end }}
