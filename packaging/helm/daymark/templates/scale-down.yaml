{{- /*
Removes voters from the cluster before their pods stop. If it cannot, the upgrade or rollback fails and changes nothing.

A rollback renders nothing anew, so every revision carries the job. It runs before the config map changes, and reads the
current members there. Only a real cluster lists kinds among its capabilities: `helm template` leaves the job out,
because `kubectl apply` would not treat it as a hook.
*/}}
{{- if and (.Capabilities.APIVersions.Has "batch/v1/Job") (not (include "daymark.restoring" .)) }}
{{- $name := include "daymark.name" . }}
{{- $live := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-first-start" $name) }}
{{- $current := dig "data" "ETCD_INITIAL_CLUSTER" "" $live | splitList "," | len }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-scale-down
  labels: {{- include "daymark.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-rollback{{ if lt (int .Values.replicas) $current }},pre-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  # Less than Helm's default timeout, so that no voter is removed after Helm has given up.
  activeDeadlineSeconds: 240
  template:
    metadata: {{- include "daymark.podMetadata" (list . "scale-down") | nindent 6 }}
    spec:
      {{- include "daymark.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: scale-down
          {{- include "daymark.memberCommand" (list . "scale-down") | nindent 10 }}
            - name: CURRENT_MEMBERS
              valueFrom: {configMapKeyRef: {name: {{ $name }}-first-start, key: ETCD_INITIAL_CLUSTER}}
          args:
            - member
            - prune-voters
            - --from=$(CURRENT_MEMBERS)
            - --to={{ include "daymark.initialCluster" . }}
          {{- if .Values.tls.enabled }}
          volumeMounts:
            - {name: client-tls, mountPath: /etc/daymark/client, readOnly: true}
      volumes:
        - {name: client-tls, secret: {secretName: {{ include "daymark.clientSecret" . }}}}
          {{- end }}
{{- end }}
