{{- $tenants := dict }}
{{- range $tenant, $settings := include "daymark.withoutNulls" .Values.tenants | fromJson }}
{{- $_ := set $tenants $tenant (include "daymark.withoutNulls" $settings | fromJson) }}
{{- end }}
{{- if and $tenants (not (include "daymark.restoring" .)) }}
{{- $name := printf "%s-tenants" (include "daymark.name" .) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
data:
  tenants.json: {{ dict "tenants" $tenants | toPrettyJson | quote }}
---
# Creates and updates the listed tenants. It deletes none, so a mistake in the values cannot destroy data.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # Without --wait, Helm starts the job before the members serve. These retries span about ten minutes.
  backoffLimit: 6
  template:
    metadata: {{- include "daymark.podMetadata" (list . "tenants") | nindent 6 }}
    spec:
      {{- include "daymark.pod" . | nindent 6 }}
      # Keeps the pods of failed attempts, with their logs.
      restartPolicy: Never
      containers:
        - name: tenants
          {{- include "daymark.memberCommand" (list . "tenants") | nindent 10 }}
          args:
            - tenant
            - apply
            - --file=/etc/daymark/tenants/tenants.json
            - --dial-timeout=1m
            - --command-timeout=1m
            {{- if .Values.allowUnprotectedTenants }}
            - --allow-unprotected
            {{- end }}
          volumeMounts:
            - {name: tenants, mountPath: /etc/daymark/tenants, readOnly: true}
            {{- if .Values.tls.enabled }}
            - {name: client-tls, mountPath: /etc/daymark/client, readOnly: true}
            {{- end }}
      volumes:
        - {name: tenants, configMap: {name: {{ $name }}}}
        {{- if .Values.tls.enabled }}
        - {name: client-tls, secret: {secretName: {{ include "daymark.clientSecret" . }}}}
        {{- end }}
{{- end }}
