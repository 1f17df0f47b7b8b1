{{/* Short enough for the suffixes, and for the label that a StatefulSet gives its pods. */}}
{{- define "daymark.name" -}}
{{- ternary .Release.Name (printf "%s-daymark" .Release.Name) (contains "daymark" .Release.Name) | trunc 45 | trimSuffix "-" -}}
{{- end -}}

{{- define "daymark.selector" -}}
app.kubernetes.io/name: daymark
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "daymark.labels" -}}
{{ include "daymark.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{- define "daymark.scheme" -}}{{ ternary "https" "http" .Values.tls.enabled }}{{- end -}}

{{/* A member's host is its pod's name, a dot, and this. */}}
{{- define "daymark.domain" -}}
{{ include "daymark.name" . }}-members.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The same for a replica. */}}
{{- define "daymark.replicaDomain" -}}
{{ include "daymark.name" . }}-read-members.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* Not empty if the chart looks after replicas, even if their number is 0. */}}
{{- define "daymark.hasReplicas" -}}
{{- if not (kindIs "invalid" (.Values.readReplicas).count) }}yes{{ end }}
{{- end -}}

{{- define "daymark.initialCluster" -}}
{{- range $index := until (int .Values.replicas) -}}
{{- $pod := printf "%s-%d" (include "daymark.name" $) $index -}}
{{ if $index }},{{ end }}{{ $pod }}={{ include "daymark.scheme" $ }}://{{ $pod }}.{{ include "daymark.domain" $ }}:2380
{{- end -}}
{{- end -}}

{{- define "daymark.endpoints" -}}
{{- range $index := until (int .Values.replicas) -}}
{{ if $index }},{{ end }}{{ include "daymark.scheme" $ }}://{{ include "daymark.name" $ }}-{{ $index }}.{{ include "daymark.domain" $ }}:2379
{{- end -}}
{{- end -}}

{{- define "daymark.memberSecret" -}}
{{ .Values.tls.memberSecret | default (printf "%s-member-tls" (include "daymark.name" .)) }}
{{- end -}}

{{- define "daymark.clientSecret" -}}
{{ .Values.tls.clientSecret | default (printf "%s-client-tls" (include "daymark.name" .)) }}
{{- end -}}

{{- define "daymark.proxyCommonName" -}}{{ (.Values.proxy.tls).commonName | default "fleet-proxy" }}{{- end -}}

{{- define "daymark.clientTlsVariables" -}}
- {name: ETCDCTL_CACERT, value: /etc/daymark/client/ca.crt}
- {name: ETCDCTL_CERT, value: /etc/daymark/client/tls.crt}
- {name: ETCDCTL_KEY, value: /etc/daymark/client/tls.key}
{{- end -}}

{{- define "daymark.rootPasswordKey" -}}{{ .Values.auth.rootPasswordKey | default "password" | quote }}{{- end -}}

{{/* The root password, and the login of commands. Empty without a password. */}}
{{- define "daymark.rootVariables" -}}
{{- with (.Values.auth).rootPasswordSecret -}}
- name: ETCD_ROOT_PASSWORD
  valueFrom: {secretKeyRef: {name: {{ quote . }}, key: {{ include "daymark.rootPasswordKey" $ }}}}
- {name: ETCDCTL_USER, value: "root:$(ETCD_ROOT_PASSWORD)"}
{{- end }}
{{- end -}}

{{- define "daymark.backupPlace" -}}{{ .Values.backup.to | default "/var/backups/daymark/backups" }}{{- end -}}

{{/* Not empty during a restore. */}}
{{- define "daymark.restoring" -}}
{{- range $value := pick (.Values.restore | default dict) "time" "revision" }}
{{- if not (kindIs "invalid" $value) }}{{ $value }}{{ end }}
{{- end }}
{{- end -}}

{{/* A map as JSON, without the keys that were removed with null. Helm itself drops only those that have a default. */}}
{{- define "daymark.withoutNulls" -}}
{{- $kept := dict }}
{{- range $key, $value := . }}{{ if not (kindIs "invalid" $value) }}{{ $_ := set $kept $key $value }}{{ end }}{{ end }}
{{- toJson $kept }}
{{- end -}}

{{/* The labels and annotations of a pod. Takes a list of the chart's context and the component. */}}
{{- define "daymark.podMetadata" -}}
{{- $chart := first . -}}
labels: {{- include "daymark.selector" $chart | nindent 2 }}
  app.kubernetes.io/component: {{ last . }}
  {{- with include "daymark.withoutNulls" $chart.Values.podLabels | fromJson }}{{ toYaml . | nindent 2 }}{{ end }}
annotations: {{ include "daymark.withoutNulls" $chart.Values.podAnnotations }}
{{- end -}}

{{/* How the backup and the restore reach the backups: variables, mounts and volumes. */}}
{{- define "daymark.placeVariables" -}}
{{- if .Values.backup.caSecret }}
- {name: AWS_CA_BUNDLE, value: /etc/daymark/store/ca.crt}
{{- end }}
{{- end -}}

{{- define "daymark.placeMounts" -}}
{{- if .Values.backup.caSecret }}
- {name: store-ca, mountPath: /etc/daymark/store, readOnly: true}
{{- end }}
{{- end -}}

{{- define "daymark.placeVolumes" -}}
{{- if not .Values.backup.to }}
- {name: backups, persistentVolumeClaim: {claimName: {{ include "daymark.name" . }}-backup}}
{{- end }}
{{- with .Values.backup.caSecret }}
# Only the certificate: the secret may also hold the store's private key.
- {name: store-ca, secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}}
{{- end }}
{{- end -}}

{{/*
Keeps a terminating pod serving until every node has taken it out of its service. With the 7 s in which it then drains,
this fits the default grace period.
*/}}
{{- define "daymark.leaveServiceFirst" -}}
{{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version -}}
lifecycle: {preStop: {sleep: {seconds: 5}}}
{{- end }}
{{- end -}}

{{/* The members' further variables, as JSON. */}}
{{- define "daymark.settings" -}}
{{- $settings := include "daymark.withoutNulls" .Values.settings | fromJson }}
{{- if not (has (get $settings "ETCD_FORCE_NEW_CLUSTER" | toString | lower) (list "" "0" "f" "false")) }}
{{- fail "settings.ETCD_FORCE_NEW_CLUSTER would make each pod a cluster of its own: set it to false, and use recovery.pod" }}
{{- end }}
{{- if and (hasKey $settings "ETCD_DATA_DIR") (not $settings.ETCD_DATA_DIR) }}
{{- fail "settings.ETCD_DATA_DIR is empty: name the directory in which the members keep their data" }}
{{- end }}
{{- /* When a proxy restarts, idle watchers resume from their last notification, which must not be compacted yet. */}}
{{- if and $settings.ETCD_DAYMARK_PROXY_NAMES (not $settings.ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL) }}
{{- $settings = merge $settings (dict "ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL" "1m") }}
{{- end }}
{{- toJson $settings }}
{{- end -}}

{{/* What all pods have in common. */}}
{{- define "daymark.pod" -}}
automountServiceAccountToken: false
# A service named etcd would bring variables that begin with ETCD_.
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ include "daymark.withoutNulls" .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
priorityClassName: {{ quote .Values.priorityClassName }}
serviceAccountName: {{ quote .Values.serviceAccountName }}
{{- end -}}

{{/* What all containers have in common. */}}
{{- define "daymark.container" -}}
{{- $repository := required "set image.repository to where you have pushed the image" .Values.image.repository -}}
image: "{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}
