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
          labels:
            {{- include "magnetar.labels" $part | nindent 12 }}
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
