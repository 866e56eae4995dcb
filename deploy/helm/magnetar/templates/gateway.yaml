{{- /* With `helm upgrade --reuse-values`, a release of an older chart has no values for the gateway. */}}
{{- $gateway := .Values.gateway | default dict }}
{{- if $gateway.replicas }}
{{- $part := dict "root" . "role" "gateway" }}
{{- $name := include "magnetar.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $secure := ne .Values.security.issuer "" }}
{{- $service := printf "%s-gateway" $name }}
{{- $qualified := printf "%s.%s.svc" $service $namespace }}
{{- $hosts := concat (list $service (printf "%s.%s" $service $namespace) $qualified (printf "%s.%s" $qualified (.Values.clusterDomain | default "cluster.local"))) ($gateway.hosts | default list) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $service }}
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  replicas: {{ $gateway.replicas }}
  selector:
    matchLabels:
      {{- include "magnetar.selector" $part | nindent 6 }}
  template:
    metadata:
      {{- include "magnetar.podMetadata" $part | nindent 6 }}
    spec:
      {{- include "magnetar.pod" $part | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "magnetar.selector" $part | nindent 14 }}
      containers:
        - name: gateway
          image: {{ include "magnetar.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - gateway
            - --host
            - "::"
            - --server
            - {{ $name }}.{{ $namespace }}.svc:{{ ternary "7750" "7650" $secure }}
            {{- if $secure }}
            - --ca
            - /etc/magnetar/tls/ca.crt
            - --tls
            - /etc/magnetar/tls
            {{- end }}
            {{- range $hosts }}
            - --allow-host
            - {{ . | quote }}
            {{- end }}
            {{- range $gateway.origins }}
            - --allow-origin
            - {{ . | quote }}
            {{- end }}
          {{- with include "magnetar.insecure" . }}
          env:
            {{- trim . | nindent 12 }}
          {{- end }}
          ports:
            - {name: http, containerPort: 7630}
            - {name: grpc, containerPort: 7631}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 20
            timeoutSeconds: 10
          {{- include "magnetar.confined" . | nindent 10 }}
          {{- include "magnetar.resources" (dict "cpu" ($gateway.cpu | default "100m") "memory" ($gateway.memory | default "1Gi")) | nindent 10 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- include "magnetar.tlsMount" $part | nindent 12 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- include "magnetar.tlsVolume" $part | nindent 8 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $service }}
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  {{- include "magnetar.ipFamilies" . }}
  selector:
    {{- include "magnetar.selector" $part | nindent 4 }}
  # Affinity keeps named producers open.
  sessionAffinity: ClientIP
  ports:
    - {name: http, port: 7630}
    - {name: grpc, port: 7631}
{{- if .Values.networkPolicies }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $service }}
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "magnetar.selector" $part | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # A gateway accepts the same clients as the brokers. Its metrics share the port of the API.
    - from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels: {"{{ $name }}-client": "true"}
      ports: [{port: http}, {port: grpc}]
{{- end }}
{{- if $secure }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $service }}
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  secretName: {{ $service }}-tls
  duration: 2160h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  # The certificate has no identity in the cluster, because the gateway acts only with its callers' tokens.
  usages: [digital signature, server auth]
  dnsNames: {{ toJson $hosts }}
  issuerRef: {name: {{ $name }}-ca, kind: Issuer}
{{- end }}
{{- if .Values.monitoring }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $service }}
  labels:
    {{- include "magnetar.labels" $part | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "magnetar.selector" $part | nindent 6 }}
  endpoints:
    - port: http
      {{- if $secure }}
      scheme: https
      tlsConfig:
        serverName: {{ $qualified }}
        ca:
          secret: {name: {{ $name }}-ca, key: tls.crt}
      {{- end }}
      relabelings:
        - {targetLabel: job, replacement: magnetar-gateways}
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- end }}
{{- end }}
