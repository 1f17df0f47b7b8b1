{{- if include "daymark.hasReplicas" . }}
{{- $name := printf "%s-read" (include "daymark.name" .) }}
{{- $replicas := set (include "daymark.selector" . | fromYaml) "app.kubernetes.io/component" "replica" }}
{{- /* The values of the voters, with those that the replicas have of their own. */}}
{{- $values := deepCopy .Values }}
{{- range $key, $own := pick .Values.readReplicas "resources" "nodeSelector" }}
{{- if $own }}{{ $_ := set $values $key $own }}{{ end }}
{{- end }}
{{- $_ := set $values "topologySpreadConstraints" list }}
{{- $chart := dict "Values" $values "Release" .Release "Chart" .Chart "Capabilities" .Capabilities }}
# For clients: the replicas that are ready. One that is cut off or far behind is not.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  selector: {{ toJson $replicas }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# Gives each replica its host name. The leader has to reach it before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-members
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ toJson $replicas }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ if include "daymark.restoring" . }}0{{ else }}{{ int .Values.readReplicas.count }}{{ end }}
  podManagementPolicy: Parallel
  minReadySeconds: 10
  # A replica that was removed cannot start again with its old data.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Delete}
  selector:
    matchLabels: {{ toJson $replicas }}
  template: {{- include "daymark.memberPod" (list $chart "replica") | nindent 4 }}
  {{- include "daymark.volumeClaims" . | nindent 2 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ toJson $replicas }}
{{- if not (include "daymark.restoring" .) }}
---
# A pod cannot tell whether it is stopped for good. So this removes the replicas that scaling down has left in the cluster.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-prune
  labels: {{- include "daymark.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    metadata: {{- include "daymark.podMetadata" (list . "prune") | nindent 6 }}
    spec:
      {{- include "daymark.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: prune
          {{- include "daymark.memberCommand" (list . "prune") | nindent 10 }}
          args:
            - member
            - prune-replicas
            - --hosts={{ $name }}-{}.{{ include "daymark.replicaDomain" . }}
            - --keep={{ int .Values.readReplicas.count }}
          {{- if .Values.tls.enabled }}
          volumeMounts:
            - {name: client-tls, mountPath: /etc/daymark/client, readOnly: true}
      volumes:
        - {name: client-tls, secret: {secretName: {{ include "daymark.clientSecret" . }}}}
          {{- end }}
{{- end }}
{{- end }}
