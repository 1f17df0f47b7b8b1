{{- if include "daymark.restoring" . }}
{{- if and .Values.restore.time .Values.restore.revision }}{{ fail "set restore.time or restore.revision, not both" }}{{ end }}
{{- if eq .Values.clusterState "new" }}
{{- fail "set clusterState=existing for a restore: otherwise the members found an empty cluster if it fails" }}
{{- end }}
{{- $name := include "daymark.name" . }}
{{- $directories := compact (list .Values.storage.directory (.Values.settings).ETCD_DATA_DIR (.Values.settings).ETCD_WAL_DIR) }}
{{- range $index := until (int .Values.replicas) }}
{{- with $ }}
{{- $pod := printf "%s-%d" $name $index }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A job cannot be changed, so each attempt has its own.
  name: {{ $pod }}-restore-{{ prepend $directories .Values.restore | toJson | sha256sum | trunc 6 }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
    app.kubernetes.io/component: restore
spec:
  backoffLimit: 0
  template:
    metadata: {{- include "daymark.podMetadata" (list . "restore") | nindent 6 }}
    spec:
      {{- include "daymark.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: restore
          {{- include "daymark.container" . | nindent 10 }}
          resources: {{ toJson .Values.resources }}
          args:
            - backup
            - restore
            - "--from={{ include "daymark.backupPlace" . }}"
            {{- with .Values.restore.time }}
            - "--time={{ . }}"
            {{- else }}
            - --revision={{ int64 .Values.restore.revision }}
            {{- end }}
            {{- with .Values.restore.series }}
            - "--series={{ . }}"
            {{- end }}
            {{- range .Values.restore.withoutTenants }}
            - {{ printf "--without-tenant=%s" . | quote }}
            {{- end }}
            {{- if .Values.restore.allowIncomplete }}
            - --allow-incomplete
            {{- end }}
            {{- include "daymark.directoryFlags" (list . $pod) | nindent 12 }}
            - --name={{ $pod }}
            - --initial-advertise-peer-urls={{ include "daymark.scheme" . }}://{{ $pod }}.{{ include "daymark.domain" . }}:2380
            - --initial-cluster={{ include "daymark.initialCluster" . }}
          {{- with compact (list .Values.backup.secret .Values.restore.secret) }}
          envFrom:
            {{- range . }}
            - secretRef: {name: {{ . }}}
            {{- end }}
          {{- end }}
          {{- with include "daymark.placeVariables" . }}
          env: {{- trim . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- with include "daymark.placeMounts" . }}{{ trim . | nindent 12 }}{{ end }}
            - {name: data, mountPath: /var/lib/daymark}
            {{- if not .Values.backup.to }}
            - {name: backups, mountPath: /var/backups/daymark, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: data, persistentVolumeClaim: {claimName: data-{{ $pod }}}}
        {{- with include "daymark.placeVolumes" . }}{{ trim . | nindent 8 }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
