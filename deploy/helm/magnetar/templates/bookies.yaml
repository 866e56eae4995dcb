{{- $name := include "magnetar.name" . }}
{{- $part := dict "root" . "role" "bookie" }}
{{- $secure := ne .Values.security.issuer "" }}
{{- $port := ternary 7960 7660 $secure }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-bookie
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  clusterIP: None
  # A bookie that is not ready still serves reads.
  publishNotReadyAddresses: true
  selector:
    {{- include "magnetar.selector" $part | nindent 4 }}
  ports:
    - {name: bookie, port: {{ $port }}}
    - {name: http, port: 7661}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-bookie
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
  name: {{ $name }}-bookie
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  replicas: {{ .Values.bookies.replicas }}
  serviceName: {{ $name }}-bookie
  # With OrderedReady, a bookie that is lost would keep new ones from being created.
  podManagementPolicy: Parallel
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
        - name: bookie
          image: {{ include "magnetar.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [bookie]
          env:
            {{- include "magnetar.podName" . | nindent 12 }}
            {{- if not (hasKey .Values.bookies.settings "node") }}
            - name: MAGNETAR_BOOKIE__NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- end }}
            {{- if not (hasKey .Values.bookies.settings "rack") }}
            # Kubernetes 1.35 and newer set this label. On older versions, the rack is empty.
            - name: MAGNETAR_BOOKIE__RACK
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- end }}
            {{- $settings := dict "id" "$(POD_NAME)" "cluster" .Values.cluster "metadata" (include "magnetar.metadata" .) }}
            {{- $_ := set $settings "data_dir" "/var/lib/magnetar/bookie" }}
            {{- if .Values.bookies.walVolume }}
            {{- $_ := set $settings "wal_dir" "/var/lib/magnetar-wal/bookie" }}
            {{- end }}
            {{- $_ := set $settings "http_listen" "[::]:7661" }}
            {{- if .Values.backup.schedule }}
            {{- $_ := set $settings "keep_deleted_s" .Values.backup.keepDeletedSeconds }}
            {{- end }}
            {{- $_ := set $settings "failure_file" "/run/magnetar/failed" }}
            {{- $_ := set $settings "advertised_address" (printf "$(POD_NAME).%s-bookie.%s.svc:%d" $name .Release.Namespace (int $port)) }}
            {{- if $secure }}
            {{- $_ := set $settings "internal_listen" "0.0.0.0:7960" }}
            {{- $_ := set $settings "tls_dir" "/etc/magnetar/tls" }}
            {{- else }}
            {{- $_ := set $settings "listen" "0.0.0.0:7660" }}
            {{- end }}
            {{- with include "magnetar.insecure" . }}{{ trim . | nindent 12 }}{{ end }}
            {{- include "magnetar.settings" (dict "role" "bookie" "settings" (merge (deepCopy .Values.bookies.settings) $settings)) | nindent 12 }}
          ports:
            - {name: bookie, containerPort: {{ $port }}}
            - {name: http, containerPort: 7661}
          # A rolling upgrade continues once the brokers reach this bookie, and it has copied its missing replicas.
          {{- include "magnetar.probes" (dict "ready" "/readyz?for=rollout") | nindent 10 }}
          {{- include "magnetar.confined" . | nindent 10 }}
          {{- include "magnetar.resources" .Values.bookies | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/magnetar}
            {{- if .Values.bookies.walVolume }}
            - {name: wal, mountPath: /var/lib/magnetar-wal}
            {{- end }}
            - {name: tmp, mountPath: /tmp}
            - {name: failure, mountPath: /run/magnetar}
            {{- include "magnetar.tlsMount" $part | nindent 12 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        # This volume holds the failure file and lasts as long as the pod.
        # After a failed fsync, the bookie stays down until an operator deletes the pod.
        - {name: failure, emptyDir: {}}
        {{- include "magnetar.tlsVolume" $part | nindent 8 }}
  volumeClaimTemplates:
    - {{- include "magnetar.claim" .Values.bookies.volume | nindent 6 }}
    {{- with .Values.bookies.walVolume }}
    - {{- include "magnetar.claim" (merge (dict "name" "wal") .) | nindent 6 }}
    {{- end }}
