//! What `hsm-proxy check` says of an authority that wants more than is configured.

use serde_json::json;

use super::fixture::changed;
use super::mock_ca::{Authority, Honest};
use crate::acme::doubts;
use crate::config::Config;

#[tokio::test]
async fn check_says_what_an_authority_wants_that_is_not_configured() {
    let binding = "eab-kid = \"1\"\neab-key-file = \"/key\"\n";
    for (external, keys, doubt) in [
        (false, "", None),
        (true, "", Some("acme.eab-kid is missing: localhost requires external account binding")),
        (true, binding, Some("acme.contact is empty")),
    ] {
        let authority = Authority::start(move |asked| {
            let meta =
                json!({ "externalAccountRequired": external, "caaIdentities": ["ca.example"] });
            changed(Honest::directory(&asked.base), "/meta", meta)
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
        let doubts = tokio::task::spawn_blocking(move || doubts(&config)).await.unwrap();
        assert_eq!(doubts.len(), usize::from(doubt.is_some()), "{doubts:?}");
        assert!(doubt.is_none_or(|doubt| doubts[0].contains(doubt)), "{doubts:?}");
    }
}
