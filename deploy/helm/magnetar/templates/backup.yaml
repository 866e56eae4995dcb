{{- define "magnetar.bindingPod" -}}
metadata:
  {{- include "magnetar.podMetadata" . | nindent 2 }}
spec:
  {{- include "magnetar.pod" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: bind
      image: {{ include "magnetar.image" .root }}
      imagePullPolicy: {{ .root.Values.image.pullPolicy }}
      command: [test, -w, /backup]
      {{- include "magnetar.confined" . | nindent 6 }}
      {{- include "magnetar.resources" (dict "cpu" "10m" "memory" "32Mi") | nindent 6 }}
      volumeMounts:
        - {name: backup, mountPath: /backup}
  volumes:
    - {name: backup, persistentVolumeClaim: {claimName: {{ include "magnetar.name" .root }}-backup}}
{{- end }}
{{- if .Values.backup.schedule }}
{{- $name := include "magnetar.name" . }}
{{- $part := dict "root" . "role" "backup" }}
{{- $bookies := list }}
{{- range $number := until (int .Values.bookies.replicas) }}
{{- $bookies = append $bookies (printf "%s-bookie-%d.%s-bookie.%s.svc:%d" $name $number $name $.Release.Namespace (ternary 7960 7660 (ne $.Values.security.issuer "") | int)) }}
{{- end }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backup
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.volume.storageClass }}
  storageClassName: {{ . }}
  {{- end }}
  resources: {requests: {storage: {{ .Values.backup.volume.size }}}}
---
{{- $binding := dict "root" . "role" "backup-volume" "values" .Values.backup }}
{{- $pod := include "magnetar.bindingPod" $binding }}
# Most storage classes create a volume only for a pod. Without this job, `helm install --wait` would wait for the first
# backup. The pod of a job cannot be changed, so the job's name changes with it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-backup-volume-{{ sha256sum $pod | trunc 8 }}
  labels:
    {{- include "magnetar.labels" $binding | nindent 4 }}
spec:
  template:
    {{- $pod | nindent 4 }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 2
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 3600
      template:
        metadata:
          {{- include "magnetar.podMetadata" $part | nindent 10 }}
        spec:
          {{- include "magnetar.pod" $part | nindent 10 }}
          {{- with (.Values.tier).serviceAccount }}
          serviceAccountName: {{ . | quote }}
          {{- end }}
          restartPolicy: Never
          containers:
            - name: backup
              image: {{ include "magnetar.image" . }}
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              {{- with (.Values.tier).credentialsSecret }}
              envFrom: [{secretRef: {name: {{ . | quote }}}}]
              {{- end }}
              # Each backup is named after its time of day, so it replaces the backup from 24 hours earlier.
              # RESTORE is `bookies`, `newest` or the name of a backup: see docs/operations/kubernetes-recovery.md.
              command:
                - sh
                - -ec
                - |
                  cd /backup
                  if [ "$RESTORE" = newest ]; then RESTORE=$(ls -t -- *.backup | head -n 1); fi
                  if [ -z "$RESTORE" ]; then
                    exec magnetar cluster backup "$(date -u +%H%M).backup" --cluster {{ .Values.cluster }} "$@"
                  fi
                  if [ "$RESTORE" = bookies ]; then RESTORE=--from-bookies={{ join "," $bookies }}; fi
                  if [ "$ACCEPT_LOSS" = yes ]; then set -- --accept-loss "$@"; fi
                  exec magnetar cluster restore "$RESTORE" "$@"
                - backup
              args:
                - --metadata
                - {{ include "magnetar.metadata" . }}
                {{- if .Values.security.issuer }}
                - --tls-dir
                - /etc/magnetar/tls
                {{- end }}
              {{- include "magnetar.confined" . | nindent 14 }}
              {{- include "magnetar.resources" (dict "cpu" "50m" "memory" "256Mi") | nindent 14 }}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                - {name: tmp, mountPath: /tmp}
                {{- include "magnetar.tlsMount" $part | nindent 16 }}
          volumes:
            - {name: backup, persistentVolumeClaim: {claimName: {{ $name }}-backup}}
            - {name: tmp, emptyDir: {}}
            {{- include "magnetar.tlsVolume" (dict "root" . "role" "operator") | nindent 12 }}
{{- end }}
