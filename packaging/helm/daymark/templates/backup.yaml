{{- if .Values.backup.enabled }}
{{- $name := printf "%s-backup" (include "daymark.name" .) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  replicas: {{ if include "daymark.restoring" . }}0{{ else }}1{{ end }}
  # Never two writers in one place.
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "daymark.selector" . | nindent 6 }}
      app.kubernetes.io/component: backup
  template:
    metadata: {{- include "daymark.podMetadata" (list . "backup") | nindent 6 }}
    spec:
      {{- include "daymark.pod" . | nindent 6 }}
      containers:
        - name: backup
          {{- include "daymark.container" . | nindent 10 }}
          resources: {{ toJson .Values.backup.resources }}
          args:
            - backup
            - run
            - "--to={{ include "daymark.backupPlace" . }}"
            - --every={{ .Values.backup.every }}
            - --full-every={{ .Values.backup.fullEvery }}
            - --keep={{ .Values.backup.keep }}
            - --listen-metrics=0.0.0.0:2381
          ports:
            - {name: metrics, containerPort: 2381}
          {{- with .Values.backup.secret }}
          envFrom:
            - secretRef: {name: {{ . }}}
          {{- end }}
          env:
            {{- with include "daymark.rootVariables" . }}{{ . | nindent 12 }}{{ end }}
            - {name: ETCDCTL_ENDPOINTS, value: {{ include "daymark.endpoints" . | quote }}}
            {{- if .Values.tls.enabled }}
            {{- include "daymark.clientTlsVariables" . | nindent 12 }}
            {{- end }}
            {{- with include "daymark.placeVariables" . }}{{ trim . | nindent 12 }}{{ end }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- with include "daymark.placeMounts" . }}{{ trim . | nindent 12 }}{{ end }}
            {{- if not .Values.backup.to }}
            - {name: backups, mountPath: /var/backups/daymark}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - {name: client-tls, mountPath: /etc/daymark/client, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- with include "daymark.placeVolumes" . }}{{ trim . | nindent 8 }}{{ end }}
        {{- if .Values.tls.enabled }}
        - {name: client-tls, secret: {secretName: {{ include "daymark.clientSecret" . }}}}
        {{- end }}
{{- if not .Values.backup.to }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.storage.className }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: {storage: {{ .Values.backup.storage.size }}}
{{- end }}
{{- end }}
