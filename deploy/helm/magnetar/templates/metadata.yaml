{{- $name := include "magnetar.name" . }}
{{- $part := dict "root" . "role" "metadata" }}
{{- $secure := ne .Values.security.issuer "" }}
{{- $scheme := ternary "https" "http" $secure }}
{{- if ne .Values.metadata.kind "external" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-metadata
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  clusterIP: None
  # The members must be able to resolve each other's names before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "magnetar.selector" $part | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: http, port: {{ ternary 2382 2380 (eq .Values.metadata.kind "etcd") }}}
    {{- if eq .Values.metadata.kind "etcd" }}
    - {name: peer, port: 2380}
    {{- else if $secure }}
    - {name: internal, port: 2381}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-metadata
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
  name: {{ $name }}-metadata
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  replicas: {{ ternary 3 1 (eq .Values.metadata.kind "etcd") }}
  serviceName: {{ $name }}-metadata
  # Start all members at once, because no member becomes ready until two of them form a quorum.
  podManagementPolicy: Parallel
  {{- if eq .Values.metadata.kind "etcd" }}
  # An upgrade of the chart never restarts etcd: delete its pods one by one for a new version.
  updateStrategy: {type: OnDelete}
  {{- end }}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels:
      {{- include "magnetar.selector" $part | nindent 6 }}
  template:
    metadata:
      {{- include "magnetar.podMetadata" $part | nindent 6 }}
    spec:
      {{- include "magnetar.pod" $part | nindent 6 }}
      {{- include "magnetar.spread" $part | nindent 6 }}
      terminationGracePeriodSeconds: 60
      containers:
        - name: metadata
          {{- if eq .Values.metadata.kind "etcd" }}
          image: {{ .Values.metadata.image }}
          command: [etcd]
          env:
            {{- include "magnetar.podName" . | nindent 12 }}
            - {name: ETCD_NAME, value: $(POD_NAME)}
            - {name: ETCD_DATA_DIR, value: /var/lib/magnetar/etcd}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "{{ $scheme }}://0.0.0.0:2379"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "{{ $scheme }}://0.0.0.0:2380"}
            - {name: ETCD_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2382"}
            - name: ETCD_ADVERTISE_CLIENT_URLS
              value: {{ $scheme }}://$(POD_NAME).{{ $name }}-metadata.{{ .Release.Namespace }}.svc:2379
            - name: ETCD_INITIAL_ADVERTISE_PEER_URLS
              value: {{ $scheme }}://$(POD_NAME).{{ $name }}-metadata.{{ .Release.Namespace }}.svc:2380
            {{- $members := list }}
            {{- range $n := until 3 }}
            {{- $member := printf "%s-metadata-%d" $name $n }}
            {{- $members = append $members (printf "%s=%s://%s.%s-metadata.%s.svc:2380" $member $scheme $member $name $.Release.Namespace) }}
            {{- end }}
            - {name: ETCD_INITIAL_CLUSTER, value: "{{ join "," $members }}"}
            - {name: ETCD_INITIAL_CLUSTER_TOKEN, value: {{ $name }}}
            - {name: ETCD_INITIAL_CLUSTER_STATE, value: {{ .Values.metadata.initialClusterState | default "new" }}}
            # Old revisions are removed after an hour. Otherwise the store grows to its quota, and then refuses writes.
            - {name: ETCD_AUTO_COMPACTION_MODE, value: periodic}
            - {name: ETCD_AUTO_COMPACTION_RETENTION, value: 1h}
            - {name: ETCD_QUOTA_BACKEND_BYTES, value: "8589934592"}
            {{- if $secure }}
            {{- range $who := list "" "PEER_" }}
            - {name: ETCD_{{ $who }}CERT_FILE, value: /etc/magnetar/tls/tls.crt}
            - {name: ETCD_{{ $who }}KEY_FILE, value: /etc/magnetar/tls/tls.key}
            - {name: ETCD_{{ $who }}TRUSTED_CA_FILE, value: /etc/magnetar/tls/ca.crt}
            - {name: ETCD_{{ $who }}CLIENT_CERT_AUTH, value: "true"}
            {{- end }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: http, containerPort: 2382}
          # etcd's /health fails without a leader, but a member must not be restarted just because it has no quorum.
          startupProbe:
            tcpSocket: {port: http}
            periodSeconds: 5
            failureThreshold: 120
          readinessProbe:
            httpGet: {path: /health, port: http}
            initialDelaySeconds: {{ include "magnetar.dnsDelay" . }}
            periodSeconds: 5
            timeoutSeconds: 5
          {{- else }}
          image: {{ include "magnetar.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [metadata]
          env:
            {{- include "magnetar.podName" . | nindent 12 }}
            {{- $settings := dict "data_dir" "/var/lib/magnetar/metadata" "http_listen" "[::]:2380" }}
            {{- $host := printf "$(POD_NAME).%s-metadata.%s.svc" $name .Release.Namespace }}
            {{- if $secure }}
            {{- $_ := set $settings "internal_listen" "0.0.0.0:2381" }}
            {{- $_ := set $settings "tls_dir" "/etc/magnetar/tls" }}
            {{- $_ := set $settings "advertised_address" (printf "%s:2381" $host) }}
            {{- else }}
            {{- $_ := set $settings "listen" "0.0.0.0:2379" }}
            {{- $_ := set $settings "advertised_address" (printf "%s:2379" $host) }}
            {{- end }}
            {{- with include "magnetar.insecure" . }}{{ trim . | nindent 12 }}{{ end }}
            {{- include "magnetar.settings" (dict "role" "metadata" "settings" $settings) | nindent 12 }}
          ports:
            - {name: client, containerPort: {{ ternary 2381 2379 $secure }}}
            - {name: http, containerPort: 2380}
          {{- include "magnetar.probes" (dict "ready" "/readyz") | nindent 10 }}
          {{- end }}
          {{- include "magnetar.confined" . | nindent 10 }}
          {{- include "magnetar.resources" .Values.metadata | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/magnetar}
            - {name: tmp, mountPath: /tmp}
            {{- include "magnetar.tlsMount" $part | nindent 12 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- include "magnetar.tlsVolume" $part | nindent 8 }}
  volumeClaimTemplates:
    - {{- include "magnetar.claim" .Values.metadata.volume | nindent 6 }}
{{- end }}
