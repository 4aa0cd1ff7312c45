//! The warnings of `hsm-proxy check` about CA requirements that the configuration does not meet.

use serde_json::json;

use super::fixture::patched;
use super::mock_ca::{GoodCa, MockCa};
use crate::acme::warnings::config_warnings;
use crate::config::Config;

#[tokio::test]
async fn check_reports_unmet_ca_requirements() {
    let binding = "eab-kid = \"1\"\neab-key-file = \"/key\"\n";
    for (external, keys, expected) in [
        (false, "", None),
        (true, "", Some("acme.eab-kid is missing: localhost requires external account binding")),
        (true, binding, Some("acme.contact is empty")),
    ] {
        let authority = MockCa::start(move |request| {
            let meta =
                json!({ "externalAccountRequired": external, "caaIdentities": ["ca.example"] });
            patched(GoodCa::directory(&request.base), "/meta", meta)
        })
        .await;
        let config = Config::parse(&format!(
            "[acme]\ndirectory = \"{}\"\nca = \"{}\"\nstate-dir = \"/tmp\"\nterms-agreed = true\n\
             {keys}\
             [[site]]\nhost = \"a.lan\"\ncert = \"acme\"\nto = \"http://127.0.0.1:1\"\n",
            authority.directory(),
            authority.ca().display(),
        ))
        .unwrap();
        let warnings =
            tokio::task::spawn_blocking(move || config_warnings(&config, &config.acme).0)
                .await
                .unwrap();
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{warnings:?}");
        assert!(expected.is_none_or(|expected| warnings[0].contains(expected)), "{warnings:?}");
    }
}
