{{/* Renders a map as TOML. Helm's toToml would write integers from values as floats (2.0). */}}
{{- define "hsm.toml" -}}
{{- range $key, $value := . }}
{{- if not (kindIs "map" $value) }}
{{ $key }} = {{ include "hsm.tomlValue" (list $value) }}
{{- end }}
{{- end }}
{{- range $name, $table := . }}
{{- if kindIs "map" $table }}
[{{ $name }}]
{{- range $key, $value := $table }}
{{ $key }} = {{ include "hsm.tomlValue" (list $value) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "hsm.tomlValue" -}}
{{- $value := first . }}
{{- $parts := list }}
{{- if kindIs "map" $value }}
{{- range $key, $inner := $value }}
{{- $text := include "hsm.tomlValue" (list $inner) }}
{{- $parts = append $parts (printf "%s = %s" (toJson $key) $text) }}
{{- end }}
{{- printf "{%s}" (join ", " $parts) }}
{{- else if kindIs "slice" $value }}
{{- range $value }}
{{- $parts = append $parts (include "hsm.tomlValue" (list .)) }}
{{- end }}
{{- printf "[%s]" (join ", " $parts) }}
{{- else }}
{{- toRawJson $value }}
{{- end }}
{{- end }}
