{{- if .Values.console.enabled }}
{{- $part := dict "root" . "role" "console" }}
{{- $name := include "magnetar.name" . }}
{{- $url := .Values.console.url }}
{{- if and $url (not .Values.security.issuer) }}
{{- fail "console.url needs security.issuer: people log in with tokens, which the cluster has to check" }}
{{- end }}
{{- if and $url (not .Values.console.insecure) }}
{{- fail "the Ingress controller forwards the users' tokens to the console in plaintext: if you trust the network of the pods, confirm that with --set console.insecure=true" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-console
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  replicas: 1
  selector:
    matchLabels:
      {{- include "magnetar.selector" $part | nindent 6 }}
  template:
    metadata:
      {{- include "magnetar.podMetadata" $part | nindent 6 }}
    spec:
      {{- include "magnetar.pod" $part | nindent 6 }}
      containers:
        - name: console
          image: {{ include "magnetar.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if $url }}
          # Users log in with their tokens, and the console has its own token. The console is not given the operator
          # certificate that commands run through `kubectl exec` use.
          command: [env, --unset=MAGNETAR_CERTIFICATE, magnetar]
          args:
            - console
            - --port
            - "7640"
            - --host
            - "::"
            - --url
            - {{ $url }}
            - --token-file
            - /etc/magnetar/console/token
            - --server
            - {{ $name }}.{{ .Release.Namespace }}.svc:7750
          ports:
            - {name: console, containerPort: 7640}
          {{- else }}
          # The console listens on 127.0.0.1. Anyone who is allowed to port-forward can use it without logging in.
          args: [console, --port, "7640"]
          {{- end }}
          # These variables also let commands that are run through `kubectl exec` find the cluster.
          env:
            - {name: MAGNETAR_SERVER, value: {{ include "magnetar.servers" . }}}
            {{- if .Values.security.issuer }}
            - {name: MAGNETAR_CA, value: /etc/magnetar/tls/ca.crt}
            - {name: MAGNETAR_CERTIFICATE, value: /etc/magnetar/tls}
            {{- end }}
            {{- if $url }}
            # The Ingress controller may be any pod.
            - {name: FORWARDED_ALLOW_IPS, value: "*"}
            - {name: MAGNETAR_INSECURE, value: "true"}
            {{- end }}
          readinessProbe:
            exec:
              command:
                - python
                - -c
                - import socket; socket.create_connection(("127.0.0.1", 7640), 4).close()
            periodSeconds: 30
            timeoutSeconds: 10
          {{- include "magnetar.confined" . | nindent 10 }}
          {{- include "magnetar.resources" (dict "cpu" "20m" "memory" .Values.console.memory) | nindent 10 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if $url }}
            - {name: token, mountPath: /etc/magnetar/console, readOnly: true}
            {{- end }}
            {{- include "magnetar.tlsMount" $part | nindent 12 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if $url }}
        - name: token
          secret: {secretName: {{ .Values.console.tokenSecret }}, defaultMode: 0440}
        {{- end }}
        {{- include "magnetar.tlsVolume" (dict "root" . "role" "operator") | nindent 8 }}
{{- if $url }}
{{- $host := regexReplaceAll ":[0-9]+$" (urlParse $url).host "" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-console
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  {{- include "magnetar.ipFamilies" . }}
  selector:
    {{- include "magnetar.selector" $part | nindent 4 }}
  ports:
    - {name: console, port: 7640}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}-console
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
  {{- with .Values.console.ingress.annotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ $key }}: {{ $value | quote }}
    {{- end }}
  {{- end }}
spec:
  {{- with .Values.console.ingress.className }}
  ingressClassName: {{ . }}
  {{- end }}
  tls:
    - hosts: [{{ $host }}]
      {{- with .Values.console.ingress.tlsSecret }}
      secretName: {{ . }}
      {{- end }}
  rules:
    - host: {{ $host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: {{ $name }}-console, port: {name: console}}}
{{- end }}
{{- end }}
