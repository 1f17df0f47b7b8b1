{{/*
The pod of a member. Each change of it restarts all members. Takes a list of the chart's context and the component,
which is "member" for a voter, or "replica".
*/}}
{{- define "daymark.memberPod" -}}
{{- $component := last . }}
{{- $isReplica := eq $component "replica" }}
{{- with first . }}
{{- $name := include "daymark.name" . }}
{{- $rootSecret := (.Values.auth).rootPasswordSecret }}
{{- $scheme := include "daymark.scheme" . }}
{{- $host := printf "$(ETCD_NAME).%s" (include (ternary "daymark.replicaDomain" "daymark.domain" $isReplica) .) -}}
metadata: {{- include "daymark.podMetadata" (list . $component) | nindent 2 }}
spec:
  {{- include "daymark.pod" . | nindent 2 }}
  initContainers:
    - name: join
      {{- include "daymark.memberCommand" (list . $component) | nindent 6 }}
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
      {{- $settings := .Values.settings | default dict }}
      args:
        - member
        {{- if $isReplica }}
        - ensure-replica
        {{- else }}
        - ensure
        - --initial-cluster={{ $settings.ETCD_INITIAL_CLUSTER | default "$(ETCD_INITIAL_CLUSTER)" }}
        - --initial-cluster-state={{ $settings.ETCD_INITIAL_CLUSTER_STATE | default "$(ETCD_INITIAL_CLUSTER_STATE)" }}
        - --listen-metrics=0.0.0.0:2381
        # Then Kubernetes shows the reason, and starts it again with the newest values.
        - --wait=15m
        {{- end }}
        - --peer-urls={{ $scheme }}://{{ replace "ETCD_NAME" "POD" $host }}:2380
        {{- include "daymark.directoryFlags" (list . "$(POD)") | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/daymark}
        {{- if .Values.tls.enabled }}
        - {name: client-tls, mountPath: /etc/daymark/client, readOnly: true}
        {{- end }}
  topologySpreadConstraints: {{ toJson .Values.topologySpreadConstraints }}
  {{- $members := set (include "daymark.selector" . | fromYaml) "app.kubernetes.io/component" $component }}
  {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $members) }}
  affinity:
    podAntiAffinity:
      {{- if and (eq .Values.antiAffinity "required") (not $isReplica) }}
      requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
      {{- end }}
  {{- $own := include "daymark.memberVariables" (list . $isReplica $host) | fromYamlArray }}
  containers:
    - name: {{ include "daymark.memberContainerName" (list . $isReplica) }}
      {{- include "daymark.container" . | nindent 6 }}
      resources: {{ toJson .Values.resources }}
      ports:
        - {name: client, containerPort: 2379}
        - {name: peer, containerPort: 2380}
        - {name: metrics, containerPort: 2381}
      envFrom:
        - configMapRef: {name: {{ $name }}-first-start}
      env: {{- include "daymark.withSettings" (list . $own) | nindent 8 }}
      # An hour, because a member may have to apply a long log, or wait for the others.
      startupProbe:
        httpGet: {path: /livez, port: metrics}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 1800
      # /livez does not depend on a leader: a restart would not bring a quorum back.
      livenessProbe:
        httpGet: {path: /livez, port: metrics}
        periodSeconds: 10
        timeoutSeconds: 10
        failureThreshold: 6
      readinessProbe:
        httpGet: {path: /readyz, port: metrics}
        periodSeconds: 5
        timeoutSeconds: 5
      {{- with include "daymark.leaveServiceFirst" . }}{{ . | nindent 6 }}{{ end }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/daymark}
        {{- if .Values.tls.enabled }}
        - {name: member-tls, mountPath: /etc/daymark/member, readOnly: true}
        - {name: client-tls, mountPath: /etc/daymark/client, readOnly: true}
        {{- end }}
        {{- if $rootSecret }}
        - {name: root-password, mountPath: /etc/daymark/root, readOnly: true}
        {{- end }}
  {{- if or .Values.tls.enabled $rootSecret }}
  volumes:
    {{- if .Values.tls.enabled }}
    - {name: member-tls, secret: {secretName: {{ include "daymark.memberSecret" . }}}}
    - {name: client-tls, secret: {secretName: {{ include "daymark.clientSecret" . }}}}
    {{- end }}
    {{- if $rootSecret }}
    - name: root-password
      secret: {secretName: {{ quote $rootSecret }}, items: [{key: {{ include "daymark.rootPasswordKey" . }}, path: password}]}
    {{- end }}
  {{- end }}
{{- end }}
{{- end -}}

{{/* The variables that the chart gives a member. Takes a list of the chart's context, whether it is a replica, and its host. */}}
{{- define "daymark.memberVariables" -}}
{{- $isReplica := index . 1 }}
{{- $host := last . }}
{{- with first . }}
{{- $scheme := include "daymark.scheme" . }}
- {name: ETCD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: ETCD_DATA_DIR, value: "/var/lib/daymark/{{ .Values.storage.directory }}"}
- {name: ETCD_LISTEN_CLIENT_URLS, value: "{{ $scheme }}://0.0.0.0:2379"}
- {name: ETCD_LISTEN_PEER_URLS, value: "{{ $scheme }}://0.0.0.0:2380"}
- {name: ETCD_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
- {name: ETCD_ADVERTISE_CLIENT_URLS, value: "{{ $scheme }}://{{ $host }}:2379"}
- {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "{{ $scheme }}://{{ $host }}:2380"}
{{- if $isReplica }}
- {name: ETCD_INITIAL_CLUSTER, value: "$(ETCD_INITIAL_CLUSTER),$(ETCD_NAME)={{ $scheme }}://{{ $host }}:2380"}
- {name: ETCD_INITIAL_CLUSTER_STATE, value: existing}
{{- end }}
# For `kubectl exec POD -- daymark status`.
- {name: ETCDCTL_ENDPOINTS, value: "{{ $scheme }}://{{ $host }}:2379"}
{{- if .Values.tls.enabled }}
{{- include "daymark.clientTlsVariables" . | nindent 0 }}
{{- range list "ETCD" "ETCD_PEER" }}
- {name: {{ . }}_CERT_FILE, value: /etc/daymark/member/tls.crt}
- {name: {{ . }}_KEY_FILE, value: /etc/daymark/member/tls.key}
- {name: {{ . }}_TRUSTED_CA_FILE, value: /etc/daymark/member/ca.crt}
- {name: {{ . }}_CLIENT_CERT_AUTH, value: "true"}
{{- end }}
# DNS learns the address of a new pod late. So a member is known by a name that only the members'
# certificate has, and a client of the same authority cannot pose as one.
- {name: ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION, value: "true"}
- {name: ETCD_PEER_CERT_ALLOWED_HOSTNAME, value: "{{ include "daymark.name" . }}-0.{{ include "daymark.domain" . }}"}
{{- end }}
{{- if (.Values.auth).rootPasswordSecret }}
{{- include "daymark.rootVariables" . | nindent 0 }}
# An empty variable counts as missing, and would leave the store open. An empty file is refused.
- {name: ETCD_ROOT_PASSWORD_FILE, value: /etc/daymark/root/password}
{{- end }}
{{- end }}
{{- end -}}

{{/*
The name of a member's container. Takes a list of the chart's context and whether it is a replica.

The chart of 0.7.0 calls it "member" in some releases. Those keep that name, because Helm would not remove the second
container that a failed upgrade or rollback has added. Only that chart can safely patch the variables of earlier ones.
*/}}
{{- define "daymark.memberContainerName" -}}
{{- $chart := first . }}
{{- $set := print (include "daymark.name" $chart) (ternary "-read" "" (last .)) }}
{{- $live := lookup "apps/v1" "StatefulSet" $chart.Release.Namespace $set }}
{{- if dig "metadata" "labels" "app.kubernetes.io/version" "" $live | regexMatch `^v?0\.[0-6]\.` }}
{{- fail "the installed chart is too old for this upgrade: first upgrade to the chart of 0.7.0" }}
{{- end }}
{{- $name := "daymark" }}
{{- range dig "spec" "template" "spec" "containers" list $live }}
{{- if eq .name "member" }}{{ $name = "member" }}{{ end }}
{{- end }}
{{- $name }}
{{- end -}}

{{/*
A list of variables, followed by the settings. Takes a list of the chart's context and the variables.

Server-side apply refuses a repeated name, so a setting replaces the variable of its name. But $(NAME) means the value
that comes before, and a setting may extend it: "$(ETCD_ADVERTISE_CLIENT_URLS),https://etcd.example.org:2379". So a replaced
variable stays as CHART_NAME if anything refers to it.
*/}}
{{- define "daymark.withSettings" -}}
{{- $settings := include "daymark.settings" (first .) | fromJson }}
{{- $all := last . }}
{{- $ownCount := len $all }}
{{- range $name, $value := $settings }}{{ $all = append $all (dict "name" $name "value" (toString $value)) }}{{ end }}
{{- $replaced := list }}
{{- range $index, $variable := $all }}
{{- range $name := $replaced }}
{{- if $variable.value }}
{{- /* $$ is an escaped dollar sign. */}}
{{- $parts := list }}
{{- range splitList "$$" $variable.value }}
{{- $parts = append $parts (replace (printf "$(%s)" $name) (printf "$(CHART_%s)" $name) .) }}
{{- end }}
{{- $_ := set $variable "value" (join "$$" $parts) }}
{{- end }}
{{- end }}
{{- if ge $index $ownCount }}
{{- $replaced = without $replaced $variable.name }}
{{- else if hasKey $settings $variable.name }}
{{- $replaced = append $replaced $variable.name }}
{{- $_ := set $variable "name" (print "CHART_" $variable.name) }}
{{- end }}
{{- end }}
{{- $text := toJson $all }}
{{- $kept := list }}
{{- range $index, $variable := $all }}
{{- $isReplaced := and (lt $index $ownCount) (hasPrefix "CHART_" .name) }}
{{- if or (not $isReplaced) (contains (printf "$(%s)" .name) $text) }}{{ $kept = append $kept . }}{{ end }}
{{- end }}
{{- toYaml $kept }}
{{- end -}}

{{/*
The resources of a hook's container. They are small, so that it finds room beside the members, on a node and in a quota. It
has limits if the members have them, because a ResourceQuota demands that of every container. These equal its requests, which
suits any ratio of a LimitRange.
*/}}
{{- define "daymark.hookResources" -}}
{{- $members := .Values.resources | default dict }}
{{- $requests := include "daymark.withoutNulls" (.Values.hookResources).requests | fromJson }}
{{- $limits := include "daymark.withoutNulls" (.Values.hookResources).limits | fromJson }}
{{- $small := dict "cpu" "100m" "memory" "128Mi" "ephemeral-storage" "64Mi" }}
{{- range $resource, $amount := $small }}
{{- if get ($members.limits | default dict) $resource }}
{{- $limits = merge $limits (dict $resource (get $requests $resource | default $amount)) }}
{{- end }}
{{- end }}
{{- $least := merge (dict "cpu" "10m" "memory" "32Mi") (pick ($members.requests | default dict) "ephemeral-storage") }}
{{- toJson (dict "requests" (merge $requests $limits $least) "limits" $limits) }}
{{- end -}}

{{/*
A container that runs a command as root against the voters. It ends with its variables, so that more can follow. Takes a
list of the chart's context and the component.
*/}}
{{- define "daymark.memberCommand" -}}
{{- $isVoter := eq (last .) "member" }}
{{- $isJoin := has (last .) (list "member" "replica") }}
{{- with first . -}}
{{ include "daymark.container" . }}
{{- /* An init container adds nothing to its pod with the same resources, and keeps the class Guaranteed. */}}
resources: {{ if $isJoin }}{{ toJson .Values.resources }}{{ else }}{{ include "daymark.hookResources" . }}{{ end }}
envFrom:
  # Optional, so that it can be made when it is needed, without a restart of the members.
  - secretRef: {name: {{ include "daymark.name" . }}-root, optional: true}
  {{- if $isVoter }}
  - configMapRef: {name: {{ include "daymark.name" . }}-first-start}
  {{- else if (.Values.readReplicas).secret }}
  - secretRef: {name: {{ quote .Values.readReplicas.secret }}}
  {{- end }}
env:
  {{- with include "daymark.rootVariables" . }}{{ . | nindent 2 }}{{ end }}
  {{- if not $isVoter }}
  - {name: ETCDCTL_ENDPOINTS, value: {{ include "daymark.endpoints" . | quote }}}
  {{- end }}
  {{- if .Values.tls.enabled }}
  {{- include "daymark.clientTlsVariables" . | nindent 2 }}
  {{- end }}
{{- end }}
{{- end -}}

{{/*
Arguments that name a member's directories. Takes a list of the chart's context and the member's name. A command that
looked elsewhere would take the member's data for lost, so no other variable of the member's container is allowed.
*/}}
{{- define "daymark.directoryFlags" -}}
{{- $values := (first .).Values }}
{{- $data := ($values.settings).ETCD_DATA_DIR | default (printf "/var/lib/daymark/%s" $values.storage.directory) }}
{{- /* The settings follow in alphabetical order, so only this one sees the setting ETCD_NAME. */}}
{{- $wal := ($values.settings).ETCD_WAL_DIR | default "" | replace "$(ETCD_NAME)" (($values.settings).ETCD_NAME | default "$(ETCD_NAME)") }}
{{- if print $data " " $wal | replace "$(ETCD_NAME)" "" | contains "$(" }}
{{- fail "settings.ETCD_DATA_DIR and settings.ETCD_WAL_DIR may refer to $(ETCD_NAME), but to no other variable" }}
{{- end -}}
- --data-dir={{ replace "$(ETCD_NAME)" (last .) $data }}
{{- if $wal }}
- --wal-dir={{ replace "$(ETCD_NAME)" (last .) $wal }}
{{- end }}
{{- end -}}

{{/* The volume of each member. */}}
{{- define "daymark.volumeClaims" -}}
volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .Values.storage.className }}
      storageClassName: {{ quote . }}
      {{- end }}
      resources:
        requests: {storage: {{ .Values.storage.size }}}
{{- end -}}

{{/*
Refuses an upgrade whose restarts would lose the quorum. Takes a list of the chart's context and the hash of the pod.

With the policy Parallel, Kubernetes replaces the pods from the highest number down, and waits only for those that it
has replaced. It overlooks a member with a lower number that is down, and the disruption budget does not bind it. So the
worst moment is the restart of the highest member that is ready. If none is ready, there is no quorum to lose.
*/}}
{{- define "daymark.keepQuorum" -}}
{{- $chart := first . }}
{{- $name := include "daymark.name" $chart }}
{{- $live := lookup "apps/v1" "StatefulSet" $chart.Release.Namespace $name }}
{{- $isAccepted := eq (int $chart.Values.acceptOutageInRevision) $chart.Release.Revision }}
{{- if and $live (not $isAccepted) (not (include "daymark.restoring" $chart)) }}
{{- $restarts := ne (dig "metadata" "annotations" "daymark/pod-hash" "" $live) (last .) }}
{{- $replicas := int $chart.Values.replicas }}
{{- if and $restarts (lt (int (dig "status" "readyReplicas" 0 $live)) (max $replicas $live.spec.replicas)) }}
{{- $down := list }}
{{- $overlooked := list }}
{{- range $index := until $replicas }}
{{- $podName := printf "%s-%d" $name $index }}
{{- $pod := lookup "v1" "Pod" $chart.Release.Namespace $podName }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list $pod }}
{{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) }}{{ $isReady = true }}{{ end }}
{{- end }}
{{- if $isReady }}{{ $overlooked = $down }}{{ else }}{{ $down = append $down $podName }}{{ end }}
{{- end }}
{{- if and $overlooked (le (sub $replicas (add1 (len $overlooked))) (div $replicas 2)) }}
{{- $cause := "this upgrade restarts the members, and would lose the quorum, because these are not ready" }}
{{- $remedy := "Repair them first, or accept an outage with --set acceptOutageInRevision" }}
{{- fail (printf "%s: %s. %s=%d" $cause (join " and " $overlooked) $remedy $chart.Release.Revision) }}
{{- end }}
{{- end }}
{{- end }}
{{- end -}}
