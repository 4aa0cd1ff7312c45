//! Checks that every setting of every server has a row, or is declared a plain value.

use std::collections::BTreeSet;
use std::process::Command;

use hsm_e2e::{binary, run};
use serde_json::Value;

use super::rows::{Matrix, SERVERS};

/// Tables whose keys override those of another table, and share their code.
const OVERRIDES: [(&str, &str); 4] = [
    ("route.", "site."),
    ("site-defaults.", "site."),
    ("site.acme.", "acme."),
    ("stream.acme.", "acme."),
];

#[test]
fn every_setting_has_a_row_or_is_a_plain_value() {
    let matrix = Matrix::load();
    for server in SERVERS {
        let settings = if server == "proxy" { proxy_settings() } else { settings(server, "") };
        let rows = matrix.rows[server].iter().flat_map(|(name, row)| {
            name.split(' ').next().into_iter().chain(row.also.iter().map(String::as_str))
        });
        let values: BTreeSet<_> = matrix.values[server].split_whitespace().collect();
        let known: BTreeSet<_> = rows.chain(values.iter().copied()).collect();
        let is_known = |key: &&String| {
            let overridden = |(table, base)| Some(format!("{base}{}", key.strip_prefix(table)?));
            known.contains(key.as_str())
                || OVERRIDES.into_iter().filter_map(overridden).any(|key| known.contains(&*key))
        };
        let missing: Vec<_> = settings.iter().filter(|key| !is_known(key)).collect();
        assert!(missing.is_empty(), "faults/rows.toml lacks settings of the {server}: {missing:?}");
        let unknown: Vec<_> = values.iter().filter(|key| !settings.contains(**key)).collect();
        assert!(unknown.is_empty(), "the {server} has no settings {unknown:?}");
    }
}

/// Returns the keys of the schema that the proxy derives from its configuration types.
fn proxy_settings() -> BTreeSet<String> {
    fn walk(schema: &Value, node: &Value, path: &str, keys: &mut BTreeSet<String>) {
        let node = node.get("items").unwrap_or(node);
        let reference = node["$ref"].as_str().and_then(|target| schema.pointer(&target[1..]));
        match reference.unwrap_or(node)["properties"].as_object() {
            Some(table) => {
                for (key, child) in table {
                    walk(schema, child, &format!("{path}.{key}"), keys);
                }
            }
            None => drop(keys.insert(path[1..].to_owned())),
        }
    }
    let schema = run(Command::new(binary("hsm-proxy")).arg("schema")).json();
    let mut keys = BTreeSet::new();
    walk(&schema, &schema, "", &mut keys);
    keys
}

/// Returns the keys of a table, which the server lists when it rejects an unknown one. The empty
/// string is the top level. The result is empty if `table` is not a table.
fn settings(server: &str, table: &str) -> BTreeSet<String> {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("main.toml");
    let headers = match table {
        "" => vec![String::new()],
        _ => vec![format!("[{table}]"), format!("[[{table}]]")],
    };
    let listing = headers.iter().find_map(|header| {
        std::fs::write(&file, format!("{header}\nzzzzzzzzzzzz = 1\n")).unwrap();
        let mut check = Command::new(binary(&format!("hsm-{server}")));
        let error = run(check.args(["check", "--config"]).arg(&file)).stderr;
        Some(error.split_once("the keys are ")?.1.to_owned())
    });
    let mut keys = BTreeSet::new();
    for key in listing.unwrap_or_default().split('`').skip(1).step_by(2) {
        let path = if table.is_empty() { key.to_owned() } else { format!("{table}.{key}") };
        let nested = settings(server, &path);
        keys.extend(if nested.is_empty() { [path].into() } else { nested });
    }
    keys
}
