//! The software bill of materials, in CycloneDX 1.5: packages, and the crates in them.

use std::path::Path;
use std::process::Command;

use serde_json::json;

use super::tree::Contents;
use super::{files, package};
use crate::error::Error;
use crate::process::output_of;

pub(super) fn write(contents: &Contents, out: &Path) -> Result<(), Error> {
    let Contents { revision, crates, .. } = contents;
    let names: Vec<_> = package::ALL.iter().map(|package| package.name).collect();
    let mut components = Vec::new();
    let mut dependencies = vec![json!({ "ref": "hsm", "dependsOn": names })];
    for package in package::ALL {
        components.push(json!({
            "type": "application",
            "bom-ref": package.name,
            "name": package.name,
            "version": revision.version,
            "description": package.summary,
        }));
        dependencies.push(json!({ "ref": package.name, "dependsOn": crates.ids(package.crates) }));
    }
    for (id, krate) in &crates.0 {
        let mut component = json!({
            "type": "library", "bom-ref": id, "name": krate.name, "version": krate.version,
        });
        if krate.source.is_some() {
            component["purl"] = json!(format!("pkg:cargo/{}", id.replace('+', "%2B")));
        }
        if let Some(license) = &krate.license {
            // Old crates use a slash for `OR`, as in `MIT/Apache-2.0`.
            component["licenses"] = json!([{ "expression": license.replace('/', " OR ") }]);
        }
        components.push(component);
        dependencies.push(json!({ "ref": id, "dependsOn": krate.links_to }));
    }
    let mut rustc = Command::new("rustc");
    rustc.arg("--version");
    let sbom = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "timestamp": revision.date("--iso-8601=seconds")?,
            "component": {
                "type": "application", "bom-ref": "hsm", "name": "hsm", "version": revision.version,
            },
            "properties": [
                { "name": "commit", "value": revision.commit },
                { "name": "compiler", "value": output_of(rustc)?.trim() },
                { "name": "target", "value": contents.architecture.rust_target() },
            ],
        },
        "components": components,
        "dependencies": dependencies,
    });
    files::write(&out.join(contents.file_name("hsm", "cdx.json")), format!("{sbom:#}\n"), 0o644)
}
