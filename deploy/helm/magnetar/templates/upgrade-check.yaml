{{- if .Values.upgradeCheck }}
{{- $part := dict "root" . "role" "check" }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "magnetar.name" . }}-upgrade-check
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 300
  template:
    metadata:
      {{- include "magnetar.podMetadata" $part | nindent 6 }}
    spec:
      {{- include "magnetar.pod" $part | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: check
          image: {{ include "magnetar.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # Exit code 124 means that no broker responds. The upgrade is then allowed, because it may be the fix.
          command:
            - sh
            - -c
            - magnetar cluster check-rollout "$@" || test $? = 124
            - check
          args:
            - --bookies
            - {{ .Values.bookies.replicas | quote }}
            - --timeout
            - "20"
            {{- include "magnetar.operator" . | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          {{- include "magnetar.confined" . | nindent 10 }}
          {{- include "magnetar.resources" (dict "cpu" "50m" "memory" "256Mi") | nindent 10 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- include "magnetar.tlsMount" $part | nindent 12 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- include "magnetar.tlsVolume" (dict "root" . "role" "operator") | nindent 8 }}
{{- end }}
