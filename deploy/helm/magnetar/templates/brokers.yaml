{{- $name := include "magnetar.name" . }}
{{- $part := dict "root" . "role" "broker" }}
{{- $secure := ne .Values.security.issuer "" }}
{{- $clientCa := .Values.security.clientCaSecret }}
{{- $domain := include "magnetar.domain" . }}
{{- $outside := include "magnetar.outsideHost" . }}
{{- $relays := or $outside (ne (toString .Values.brokers.settings.relay) "false") }}
{{- $dnsDelay := include "magnetar.dnsDelay" . | int }}
{{- range $headless := list false true }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}{{ if $headless }}-broker{{ end }}
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  {{- include "magnetar.ipFamilies" $ }}
  {{- if $headless }}
  clusterIP: None
  # A broker that is not ready may still serve its open shards.
  publishNotReadyAddresses: true
  {{- else if eq (max $.Values.brokers.replicas $.Values.brokers.autoscale.replicas) 1 }}
  # Clients have no other broker, so they need not wait for dnsDelaySeconds.
  publishNotReadyAddresses: true
  {{- end }}
  selector:
    {{- include "magnetar.selector" $part | nindent 4 }}
  ports:
    {{- if $secure }}
    - {name: clients, port: 7750}
    - {name: internal, port: 7850}
    {{- else }}
    - {name: clients, port: 7650}
    {{- end }}
    {{- if $clientCa }}
    - {name: certificates, port: 7770}
    {{- end }}
    {{- if $.Values.brokers.kafka }}
    - {name: kafka, port: 9092}
    {{- end }}
    {{- if $.Values.brokers.pulsar }}
    - {name: pulsar, port: 6650}
    {{- end }}
    # Prometheus scrapes the Service that calls this port `http`.
    - {name: {{ ternary "http" "schemas" $headless }}, port: 7651}
---
{{- end }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-broker
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "magnetar.selector" $part | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-broker
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  {{- if le (int .Values.brokers.autoscale.replicas) (int .Values.brokers.replicas) }}
  replicas: {{ .Values.brokers.replicas }}
  {{- end }}
  serviceName: {{ $name }}-broker
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "magnetar.selector" $part | nindent 6 }}
  template:
    metadata:
      {{- include "magnetar.podMetadata" $part | nindent 6 }}
    spec:
      {{- include "magnetar.pod" $part | nindent 6 }}
      {{- with (.Values.tier).serviceAccount }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      {{- include "magnetar.spread" $part | nindent 6 }}
      # This must be longer than stop_s, the time that a stopping broker has to hand off its shards.
      terminationGracePeriodSeconds: 120
      containers:
        - name: broker
          image: {{ include "magnetar.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- with (.Values.tier).credentialsSecret }}
          envFrom: [{secretRef: {name: {{ . | quote }}}}]
          {{- end }}
          args: [broker]
          env:
            {{- include "magnetar.podName" . | nindent 12 }}
            {{- if not (hasKey .Values.brokers.settings "rack") }}
            # Kubernetes 1.35 and newer set this label; before, the rack is empty.
            - name: MAGNETAR_BROKER__RACK
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- end }}
            {{- $settings := dict "id" "$(POD_NAME)" "cluster" .Values.cluster "metadata" (include "magnetar.metadata" .) }}
            {{- $_ := set $settings "http_listen" "[::]:7651" }}
            {{- $_ := set $settings "stop_s" "110" }}
            {{- $_ := set $settings "join_delay_s" $dnsDelay }}
            {{- if eq .Values.metadata.kind "etcd" }}
            {{- $_ := set $settings "metadata_quota_bytes" "8589934592" }}
            {{- end }}
            {{- $host := printf "$(POD_NAME).%s-broker.%s.svc" $name .Release.Namespace }}
            {{- $clients := ternary (printf "$(POD_NAME).%s" $domain) $host (ne $domain "") }}
            {{- if $secure }}
            {{- $_ := set $settings "advertised_address" (printf "%s:7850" $host) }}
            {{- $_ := set $settings "internal_listen" "0.0.0.0:7850" }}
            {{- $_ := set $settings "tls_listen" "0.0.0.0:7750" }}
            {{- $_ := set $settings "tls_advertised_address" (printf "%s:7750" $clients) }}
            {{- $_ := set $settings "tls_dir" "/etc/magnetar/tls" }}
            {{- if $clientCa }}
            {{- $_ := set $settings "client_ca_file" "/etc/magnetar/clients/ca.crt" }}
            {{- $_ := set $settings "certificate_listen" "0.0.0.0:7770" }}
            {{- end }}
            {{- if .Values.monitoring }}
            {{- $_ := set $settings "metrics_token_file" "/etc/magnetar/tls/metrics.token" }}
            {{- end }}
            {{- else }}
            {{- $_ := set $settings "listen" "0.0.0.0:7650" }}
            {{- $_ := set $settings "advertised_address" (printf "%s:7650" $host) }}
            {{- end }}
            {{- if .Values.brokers.kafka }}
            {{- $_ := set $settings "kafka_listen" "[::]:9092" }}
            {{- $_ := set $settings "kafka_advertised_address" (printf "%s:9092" $clients) }}
            {{- if $outside }}
            {{- $_ := set $settings "kafka_listeners" "outside://[::]:9094" }}
            {{- $_ := set $settings "kafka_advertised_listeners" (printf "outside://$(POD_NAME).%s:9094" $outside) }}
            {{- $_ := set $settings "kafka_tls_listeners" "outside" }}
            {{- end }}
            {{- end }}
            {{- if .Values.brokers.pulsar }}
            {{- $_ := set $settings "pulsar_listen" "[::]:6650" }}
            {{- if $relays }}
            {{- $_ := set $settings "pulsar_relay_listen" "[::]:6651" }}
            {{- end }}
            {{- $_ := set $settings "pulsar_advertised_address" (printf "%s:6650" $clients) }}
            {{- end }}
            {{- if (.Values.jwt).kubernetes }}
            {{- $_ := set $settings "jwt_keys" "https://kubernetes.default.svc/openid/v1/jwks" }}
            {{- $_ := set $settings "jwt_keys_ca_file" "/etc/magnetar/kubernetes/ca.crt" }}
            {{- $_ := set $settings "jwt_keys_token_file" "/etc/magnetar/kubernetes/token" }}
            {{- end }}
            {{- with include "magnetar.insecure" . }}{{ trim . | nindent 12 }}{{ end }}
            {{- include "magnetar.settings" (dict "role" "broker" "settings" (merge (deepCopy .Values.brokers.settings) $settings)) | nindent 12 }}
          ports:
            {{- if $secure }}
            - {name: clients, containerPort: 7750}
            - {name: internal, containerPort: 7850}
            {{- else }}
            - {name: clients, containerPort: 7650}
            {{- end }}
            {{- if $clientCa }}
            - {name: certificates, containerPort: 7770}
            {{- end }}
            {{- if .Values.brokers.kafka }}
            - {name: kafka, containerPort: 9092}
            {{- if $outside }}
            - {name: kafka-outside, containerPort: 9094}
            {{- end }}
            {{- end }}
            {{- if .Values.brokers.pulsar }}
            - {name: pulsar, containerPort: 6650}
            {{- if $relays }}
            - {name: pulsar-relay, containerPort: 6651}
            {{- end }}
            {{- end }}
            - {name: http, containerPort: 7651}
          {{- /* The other brokers get time to connect after this one has joined, before the next one stops. */}}
          {{- include "magnetar.probes" (dict "ready" "/readyz?for=clients" "delay" (and $dnsDelay (add $dnsDelay 10))) | nindent 10 }}
          {{- include "magnetar.confined" . | nindent 10 }}
          {{- include "magnetar.resources" .Values.brokers | nindent 10 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- include "magnetar.tlsMount" $part | nindent 12 }}
            {{- if $clientCa }}
            - {name: client-ca, mountPath: /etc/magnetar/clients, readOnly: true}
            {{- end }}
            {{- if (.Values.jwt).secret }}
            - {name: jwt, mountPath: /etc/magnetar/jwt, readOnly: true}
            {{- end }}
            {{- if (.Values.jwt).kubernetes }}
            - {name: kubernetes, mountPath: /etc/magnetar/kubernetes, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- with $clientCa }}
        # The secret may also hold the CA's key, which brokers must not get.
        - {name: client-ca, secret: {secretName: {{ . | quote }}, items: [{key: ca.crt, path: ca.crt}]}}
        {{- end }}
        {{- with (.Values.jwt).secret }}
        - {name: jwt, secret: {secretName: {{ . | quote }}}}
        {{- end }}
        {{- if (.Values.jwt).kubernetes }}
        - name: kubernetes
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        {{- include "magnetar.tlsVolume" $part | nindent 8 }}
{{- if gt (int .Values.brokers.autoscale.replicas) (int .Values.brokers.replicas) }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}-broker
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: {{ $name }}-broker}
  minReplicas: {{ .Values.brokers.replicas }}
  maxReplicas: {{ .Values.brokers.autoscale.replicas }}
  metrics:
    - type: Resource
      resource: {name: cpu, target: {type: Utilization, averageUtilization: {{ .Values.brokers.autoscale.cpuPercent }}}}
  behavior:
    scaleDown:
      policies: [{type: Pods, value: 1, periodSeconds: 300}]
{{- end }}
