{{- if (.Values.proxy).enabled }}
{{- $proxy := .Values.proxy }}
{{- $name := printf "%s-proxy" (include "daymark.name" .) }}
{{- $scheme := include "daymark.scheme" . }}
{{- $proxies := set (include "daymark.selector" . | fromYaml) "app.kubernetes.io/component" "proxy" }}
{{- $serverSecret := ($proxy.tls).serverSecret | default (printf "%s-server-tls" $name) }}
{{- $clientSecret := ($proxy.tls).clientSecret | default (printf "%s-client-tls" $name) }}
{{- if has $clientSecret (list (include "daymark.clientSecret" .) (include "daymark.memberSecret" .)) }}
{{- fail "proxy.tls.clientSecret can pose as any client, so it must differ from tls.clientSecret and tls.memberSecret" }}
{{- end }}
{{- if eq (include "daymark.proxyCommonName" .) "root" }}
{{- fail "proxy.tls.commonName must not be root: give the proxies a name of their own" }}
{{- end }}
{{- $values := deepCopy .Values }}
{{- with $proxy.nodeSelector }}{{ $_ := set $values "nodeSelector" . }}{{ end }}
{{- $chart := dict "Values" $values "Release" .Release "Chart" .Chart }}
# For the clients of the fleet. It may be public, so it has no port for metrics.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
  annotations: {{ include "daymark.withoutNulls" ($proxy.service).annotations }}
spec:
  type: {{ ($proxy.service).type | default "ClusterIP" }}
  selector: {{ toJson $proxies }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  # Also during a restore of the directory: the proxies keep their routes, and traffic goes on.
  replicas: {{ ternary 2 (int $proxy.replicas) (kindIs "invalid" $proxy.replicas) }}
  # A new proxy cannot start while the directory is down, so an old one stops only after that.
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  minReadySeconds: 10
  selector:
    matchLabels: {{ toJson $proxies }}
  template:
    metadata: {{- include "daymark.podMetadata" (list . "proxy") | nindent 6 }}
    spec:
      {{- include "daymark.pod" $chart | nindent 6 }}
      topologySpreadConstraints: {{ toJson ($proxy.topologySpreadConstraints | default list) }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $proxies) }}
      affinity:
        podAntiAffinity:
          # Not required, because an update needs a place for one more pod.
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
      containers:
        - name: proxy
          {{- include "daymark.container" . | nindent 10 }}
          resources: {{ toJson ($proxy.resources | default dict) }}
          args:
            - proxy
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            {{- $service := printf "%s://%s.%s.svc.%s:2379" $scheme $name .Release.Namespace .Values.clusterDomain }}
            - {{ printf "--advertise-client-urls=%s" ($proxy.advertiseClientUrls | default $service) | quote }}
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- if .Values.tls.enabled }}
            - --cert-file=/etc/daymark/server/tls.crt
            - --key-file=/etc/daymark/server/tls.key
            - --trusted-ca-file=/etc/daymark/server/ca.crt
            - --client-cert-auth
            {{- end }}
            {{- range $proxy.args }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: metrics, containerPort: 2381}
          {{- with $proxy.secret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            # The members, not their service, which is empty without a quorum. Not in the pod, so that scaling the
            # directory restarts no proxy.
            - name: ETCDCTL_ENDPOINTS
              valueFrom: {configMapKeyRef: {name: {{ include "daymark.name" . }}-first-start, key: ETCDCTL_ENDPOINTS}}
            {{- if .Values.tls.enabled }}
            {{- include "daymark.clientTlsVariables" . | nindent 12 }}
            {{- end }}
          # An hour, because the ports open only once the proxy has read the directory.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          {{- with include "daymark.leaveServiceFirst" . }}{{ . | nindent 10 }}{{ end }}
          volumeMounts:
            # For snapshots of split tenants.
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.tls.enabled }}
            - {name: server-tls, mountPath: /etc/daymark/server, readOnly: true}
            - {name: client-tls, mountPath: /etc/daymark/client, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if .Values.tls.enabled }}
        - {name: server-tls, secret: {secretName: {{ quote $serverSecret }}}}
        - {name: client-tls, secret: {secretName: {{ quote $clientSecret }}}}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ toJson $proxies }}
{{- $issuer := include "daymark.withoutNulls" (.Values.tls.certManager).issuerRef | fromJson }}
{{- if $issuer }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-server
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  secretName: {{ quote $serverSecret }}
  issuerRef: {{ toJson $issuer }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, server auth]
  dnsNames:
    - {{ $name }}
    - {{ $name }}.{{ .Release.Namespace }}
    - {{ $name }}.{{ .Release.Namespace }}.svc
    - {{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
    {{- range ($proxy.tls).dnsNames }}
    - {{ quote . }}
    {{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-client
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  secretName: {{ quote $clientSecret }}
  issuerRef: {{ toJson $issuer }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, client auth]
  # The name that the cells trust, and the user in the directory.
  commonName: {{ include "daymark.proxyCommonName" . | quote }}
{{- end }}
{{- end }}
