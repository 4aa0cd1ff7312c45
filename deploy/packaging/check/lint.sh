# Lints the packages with the distributions' tools, and validates the CycloneDX SBOM.
source ./steps.sh
lintian --allow-root --fail-on error "$PACKAGES"/*.deb
echo "ok: $(lintian --version) finds no error"

rpmlint --config rpmlint.toml "$PACKAGES"/*.rpm | tee "$SCRATCH/rpmlint"
grep -q ' 0 errors' "$SCRATCH/rpmlint"
echo "ok: rpmlint $(rpmlint --version) finds no error"

"$PYTHON" - "$PACKAGES"/*.cdx.json <<'END'
import pathlib, sys
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

for name in sys.argv[1:]:
    text = pathlib.Path(name).read_text()
    if error := JsonStrictValidator(SchemaVersion.V1_5).validate_str(text):
        sys.exit(f"{name}: {error}")
END
echo 'ok: the bill of materials is valid CycloneDX 1.5'
