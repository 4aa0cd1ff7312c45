//! Names the keys that are no longer recommended, and how to replace them.

use std::collections::BTreeSet;

use hsm_certs::StoredSite;
use keycore_files::{Kind, MAX_CERTIFICATE_FILE, pem_of_kind};
use keycore_service::key_algorithm::old_key;
use keycore_wire::KeyAlgorithm;
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::X509Certificate;

use super::outcome::Section;
use crate::certs::health::is_issued_by;
use crate::config::{AcmeSettings, Config};
use crate::file_io;

/// Maximum number of keys in a note. The cluster may have a million sites.
const MAX_NAMED: usize = 100;

const CA_REMEDY: &str = "See \"Replace a CA's key\" in docs/private-ca.md";

const ENGINES_REMEDY: &str = "On the key machine, run `hsm setup --engines-only` and `hsm setup \
                              --add-proxy NAME --out FILE`, and here `hsm setup --join FILE`. \
                              Without setup, see \"Replace the trust anchor\" in docs/cluster.md";

/// Returns one note for each remedy. These keys still work, so they are no warnings.
pub(super) fn notes(config: &Config, sections: &[Section], stored: &[StoredSite]) -> Vec<String> {
    let mut ordered = Vec::new();
    let mut others = Vec::new();
    let mut issuers = BTreeSet::new();
    for section in sections {
        issuers.extend(section.old_issuers.iter().cloned());
        if let Some(key) = section.site_key.filter(|key| key.is_old_for_certificates()) {
            let sites = if section.is_ordered { &mut ordered } else { &mut others };
            sites.push(format!("{} ({key})", section.subject));
        }
    }
    for site in stored {
        if site.renewal.is_none() {
            issuers.extend(private_issuers(&site.chain, &[]));
        }
        if let Some(key) = site.chain.first().and_then(|leaf| old_key(leaf)) {
            let sites = if site.renewal.is_some() { &mut ordered } else { &mut others };
            sites.push(format!("{} ({key})", site.name));
        }
    }
    let manual = format!(
        "Run `hsm --user {} key generate-asymmetric-pair ec --curve p384 --usage tls-server \
         --label LABEL`, and get a certificate for that key. If the old key is in a device, first \
         bind the user to it, or adopt a new key of the device instead",
        config.hsm.user
    );
    let mut by_acme = acme_remedy(&config.acme).to_owned();
    if config.sites.iter().any(|site| site.acme.key_type.is_some()) {
        by_acme += ". If a site sets `acme.key-type`, change that instead";
    }
    let mut notes = Vec::new();
    for (mut names, remedy) in [
        (ordered, by_acme.as_str()),
        (others, manual.as_str()),
        (issuers.into_iter().collect(), CA_REMEDY),
        (engine_connection_keys(config), ENGINES_REMEDY),
    ] {
        if names.len() > MAX_NAMED {
            let more = names.split_off(MAX_NAMED).len();
            names.push(format!("and {more} more"));
        }
        if !names.is_empty() {
            let names = names.join(", ");
            notes.push(format!("keys that are no longer recommended: {names}. {remedy}"));
        }
    }
    notes
}

/// Describes the CAs with old keys in a chain, and among the `roots` that have issued a part of it.
/// Ignores a public CA's chain, which only that CA can replace.
pub(super) fn private_issuers(
    chain: &[impl AsRef<[u8]>],
    roots: &[CertificateDer<'_>],
) -> Vec<String> {
    let chain: Vec<_> = chain.iter().filter_map(|der| parse(der.as_ref())).collect();
    let Some((_, issuers)) = chain.split_first().filter(|(leaf, _)| !is_public(leaf)) else {
        return Vec::new();
    };
    let mut roots: Vec<_> = roots.iter().filter_map(|der| parse(der)).collect();
    roots.retain(|root| chain.iter().any(|certificate| is_issued_by(certificate, root)));
    let describe = |ca: &X509Certificate<'_>| {
        let key = old_key(ca.as_raw())?;
        Some(format!("the CA {:?} ({key})", ca.subject().to_string()))
    };
    issuers.iter().chain(&roots).filter_map(describe).collect()
}

/// Whether a certificate has a policy of the CA/Browser Forum, as all publicly trusted ones must.
fn is_public(leaf: &X509Certificate<'_>) -> bool {
    leaf.extensions().iter().any(|extension| match extension.parsed_extension() {
        ParsedExtension::CertificatePolicies(policies) => {
            policies.iter().any(|policy| policy.policy_id.to_id_string().starts_with("2.23.140.1."))
        }
        _ => false,
    })
}

/// Describes the old keys in the TLS files of `[hsm]`. Other checks report unusable files. Blocks.
fn engine_connection_keys(config: &Config) -> Vec<String> {
    let mut names = Vec::new();
    for (setting, path) in
        [("tls-ca", &config.hsm.tls_ca), ("tls-certificate", &config.hsm.tls_certificate)]
    {
        let Some(path) = path else { continue };
        let pem =
            file_io::call(path, |path| keycore_files::read_secret(path, MAX_CERTIFICATE_FILE));
        let certificates = pem.ok().and_then(|pem| pem_of_kind(&pem, Kind::Certificate).ok());
        let key = certificates.iter().flatten().find_map(|der| old_key(der));
        names.extend(key.map(|key| format!("`{setting}` in [hsm] ({key})")));
    }
    names
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    x509_parser::parse_x509_certificate(der).ok().map(|(_, certificate)| certificate)
}

fn acme_remedy(settings: &AcmeSettings) -> &'static str {
    match settings.key_type {
        // Another explicit type would apply at once, and could move a device's key into software.
        Some(key_type) if key_type.algorithm() == KeyAlgorithm::P256 => {
            "Remove `key-type` from [acme], and run this check again"
        }
        Some(key_type) if key_type.algorithm().is_old_for_certificates() => {
            "Unless clients pin these keys, set `key-type` in [acme] to \"rsa-3072\". If they are \
             in a device, first bind the user to it"
        }
        None if !settings.renew_key => {
            "Unless clients pin these keys, set `renew-key = true` in [acme], and run `hsm-proxy \
             renew HOST`"
        }
        None => {
            "The next renewal replaces them, or run `hsm-proxy renew HOST`. A device must have \
             P-384, and the user must be bound to it"
        }
        Some(_) => "The next renewal replaces them, or run `hsm-proxy renew HOST`",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_keys_are_named_each_with_the_remedy_for_its_source() {
        let section = |name, key, is_ordered| Section {
            site_key: Some(key),
            is_ordered,
            ..Section::new(name)
        };
        let sections = [
            section("a", KeyAlgorithm::P256, true),
            section("b", KeyAlgorithm::P384, true),
            section("c", KeyAlgorithm::Rsa2048, false),
            section("d", KeyAlgorithm::Rsa3072, false),
        ];
        for (setting, remedy) in [
            ("", "The next renewal"),
            ("renew-key = false", "Unless clients pin"),
            ("key-type = 'p256'", "Remove `key-type`"),
            ("key-type = 'rsa-2048'", "Unless clients pin"),
        ] {
            let config = Config::parse(&format!("[acme]\n{setting}")).unwrap();
            let [ordered, other] = notes(&config, &sections, &[]).try_into().unwrap();
            assert!(ordered.contains(&format!(": a (p256). {remedy}")), "{ordered}");
            assert!(other.contains(": c (rsa-2048). Run `hsm --user web key gen"), "{other}");
            assert_eq!(notes(&config, &sections[1..2], &[]), [""; 0]);
        }
    }

    fn certificate(
        name: &str,
        key: &'static rcgen::SignatureAlgorithm,
        policy: u8,
    ) -> rcgen::Certificate {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        // 2.23.POLICY.1.2.1, which is "domain validated" for 140.
        let policies = vec![0x30, 10, 0x30, 8, 6, 6, 0x67, 0x81, policy - 128, 1, 2, 1];
        params
            .custom_extensions
            .push(rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 32], policies));
        params.self_signed(&rcgen::KeyPair::generate_for(key).unwrap()).unwrap()
    }

    #[test]
    fn only_a_private_cas_old_key_is_named() {
        let old = certificate("old", &rcgen::PKCS_ECDSA_P256_SHA256, 141);
        let new = certificate("new", &rcgen::PKCS_ECDSA_P384_SHA384, 141);
        let public = certificate("leaf", &rcgen::PKCS_ECDSA_P384_SHA384, 140);
        let named = private_issuers(&[new.der(), old.der(), new.der()], &[]);
        assert_eq!(named, ["the CA \"CN=old\" (p256)"]);
        assert_eq!(private_issuers(&[public.der(), old.der()], &[]), [""; 0]);
        // A root counts only for its own certificates.
        let roots = [old.der().clone()];
        assert_eq!(private_issuers(&[old.der()], &roots), named);
        assert_eq!(private_issuers(&[new.der()], &roots), [""; 0]);
    }

    #[test]
    fn old_keys_for_the_engines_are_named() {
        let directory = tempfile::tempdir().unwrap();
        let mut config = Config::parse("").unwrap();
        let write = |name, key| {
            let path = directory.path().join(name);
            std::fs::write(&path, certificate(name, key, 141).pem()).unwrap();
            Some(path)
        };
        config.hsm.tls_ca = write("ca", &rcgen::PKCS_ECDSA_P256_SHA256);
        config.hsm.tls_certificate = write("client", &rcgen::PKCS_ECDSA_P384_SHA384);
        assert_eq!(engine_connection_keys(&config), ["`tls-ca` in [hsm] (p256)"]);
    }
}
