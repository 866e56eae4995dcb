{{- $part := dict "root" . "role" "test" }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "magnetar.name" . }}-test
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "magnetar.podMetadata" (set $part "annotations" $hook) | nindent 2 }}
spec:
  {{- include "magnetar.pod" $part | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: test
      image: {{ include "magnetar.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      # Publishes a message and reads it back.
      command:
        - sh
        - -ec
        - |
          magnetar produce helm-test --message hello "$@"
          magnetar read helm-test "$@" | grep hello
          magnetar cluster health "$@"
        - test
      args:
        {{- include "magnetar.operator" . | nindent 8 }}
      {{- include "magnetar.confined" . | nindent 6 }}
      {{- include "magnetar.resources" (dict "cpu" "50m" "memory" "256Mi") | nindent 6 }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- include "magnetar.tlsMount" $part | nindent 8 }}
  volumes:
    - {name: tmp, emptyDir: {}}
    {{- include "magnetar.tlsVolume" (dict "root" . "role" "operator") | nindent 4 }}
