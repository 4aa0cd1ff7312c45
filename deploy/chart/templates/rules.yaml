{{- /* Validates constraints that the schema can't explain. This file renders no object. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" .Release.Name) }}
{{- fail "name the release with a letter and up to 39 letters, digits or '-': pods bear its name" }}
{{- end }}
{{- range $name, $site := merge (include "hsm.kmsSites" . | fromYaml) .Values.sites }}
{{- if contains "PRIVATE KEY" ($site.chain | default "") }}
{{- fail (printf "the chain of %s has a private key: remove it, and use `hsm key import`" $name) }}
{{- end }}
{{- if $site.acme }}
{{- if $site.chain }}
{{- fail (printf "sites.%s has both chain and acme: remove one" $name) }}
{{- else if not $.Values.acme.claim }}
{{- fail (printf "sites.%s.acme needs acme.claim, a volume that all proxies share" $name) }}
{{- else if not (dig "acme" "terms-agreed" false $.Values.proxy.settings) }}
{{- fail (printf "sites.%s.acme needs proxy.settings.acme.terms-agreed=true" $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- $before := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-engine" .Release.Name) }}
{{- if and (dig "data" "link.toml" "" $before) (eq .Values.engine.store "volume") }}
{{- fail "engine.store can't go back from etcd to volume: restore a backup in a new release" }}
{{- end }}
