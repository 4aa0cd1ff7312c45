//! The volumes of a pod, with the owners, modes and links that a kubelet gives them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::CORE;
use crate::json::{entries, items, text};
use crate::workstation::Workstation;

/// Returns each volume's directory by name, or `None` while a required object is missing.
pub(super) fn all(operator: &Workstation, pod: &Value) -> Option<BTreeMap<String, PathBuf>> {
    let folder_of = |object: &Value| operator.path(text(&object["metadata"]["uid"]));
    let group = &pod["spec"]["securityContext"]["fsGroup"];
    let mut folders = BTreeMap::new();
    for volume in items(&pod["spec"]["volumes"]) {
        let name = text(&volume["name"]);
        let (kind, source) = entries(volume).find(|(key, _)| *key != "name").unwrap();
        let mut folder = folder_of(pod).join(name);
        let modes = match kind.as_str() {
            "emptyDir" => "chmod 3777 .".to_owned(),
            "persistentVolumeClaim" => {
                folder =
                    folder_of(&find(operator, "persistentvolumeclaims", &source["claimName"])?);
                // The worst case: a driver that does this at each mount.
                "chmod -R g+rwX .; chmod g+s .".to_owned()
            }
            _ => {
                fill(operator, kind, source, &folder.join("..data"))?;
                let mode = source["defaultMode"].as_u64().unwrap() | 0o440;
                format!("chmod {mode:o} ..data/*; ln -sf ..data/* .")
            }
        };
        fs::create_dir_all(&folder).unwrap();
        operator.sh(&format!("cd '{}'; chgrp -R {group} .; {modes}", folder.display()));
        folders.insert(name.to_owned(), folder);
    }
    Some(folders)
}

fn fill(operator: &Workstation, kind: &str, source: &Value, folder: &Path) -> Option<()> {
    if kind == "projected" {
        let mut sources = items(&source["sources"]).iter().flat_map(entries);
        return sources.try_for_each(|(kind, source)| fill(operator, kind, source, folder));
    }
    let name = source.get("secretName").unwrap_or(&source["name"]);
    let Some(mut object) = find(operator, &format!("{}s", kind.to_lowercase()), name) else {
        return (source["optional"] == true).then_some(());
    };
    let data = object["data"].take();
    let files: Vec<_> = match items(&source["items"]) {
        [] => entries(&data).map(|(key, _)| (key.as_str(), key.as_str())).collect(),
        selected => selected.iter().map(|item| (text(&item["key"]), text(&item["path"]))).collect(),
    };
    fs::create_dir_all(folder).unwrap();
    for (key, path) in files {
        let file = folder.join(path);
        fs::write(&file, text(&data[key])).unwrap();
        if kind == "secret" {
            let decoded = operator.attempt(&format!("base64 -d '{}'", file.display())).success();
            fs::write(&file, decoded).unwrap();
        }
    }
    Some(())
}

fn find(operator: &Workstation, kind: &str, name: &Value) -> Option<Value> {
    let response = operator.attempt(&format!("api {CORE}/{kind}/{}", text(name)));
    (response.code == Some(0)).then(|| response.json())
}
