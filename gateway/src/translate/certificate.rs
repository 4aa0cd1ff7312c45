//! The certificates that a Gateway presents: those of its listeners, and its client certificate.

use std::collections::BTreeMap;
use std::time::Duration;

use keycore_wire::KeyAlgorithm;

use super::condition::Problem;
use super::duration::milliseconds;
use super::host::Host;
use super::{CertificateNeed, CertificateState, Issuer, Kind, Objects};
use crate::api::{Listener, Name, Reference, is_object_name};

/// The TLS option that selects a certificate whose key is generated in the engines.
const CERTIFICATE: &str = "hsm-proxy.example/certificate";
const NAMES: &str = "hsm-proxy.example/names";
const KEY_TYPE: &str = "hsm-proxy.example/key-type";
const DURATION: &str = "hsm-proxy.example/duration";

const KEY_TYPES: [KeyAlgorithm; 5] = [
    KeyAlgorithm::P256,
    KeyAlgorithm::P384,
    KeyAlgorithm::Rsa2048,
    KeyAlgorithm::Rsa3072,
    KeyAlgorithm::Rsa4096,
];

/// Let's Encrypt's limit for one certificate.
const MAX_NAMES: usize = 100;

/// cert-manager's limit for a Certificate.
const MIN_DURATION: Duration = Duration::from_hours(1);

const CERT_MANAGER: &str = "cert-manager.io";

/// A certificate and its progress. The default is for a listener or Gateway that wants none.
#[derive(Default)]
pub(super) struct Certificate<'a> {
    /// ACME has one for each name, and other sources have at most one.
    pub(super) needs: Vec<CertificateNeed>,
    /// Whether the proxies use the sites that are stored in the cluster.
    pub(super) is_in_cluster: bool,
    /// The chain to send to the proxies. They prefer it to those in the cluster.
    pub(super) chain: Option<&'a str>,
    pub(super) note: Option<&'a str>,
    pub(super) pending: Option<Problem>,
    pub(super) unresolved: Option<Problem>,
}

/// Resolves the certificates of one Gateway.
pub(super) struct Resolver<'a> {
    pub(super) gateway: &'a Name,
    pub(super) objects: &'a Objects,
    pub(super) states: &'a BTreeMap<CertificateNeed, CertificateState>,
}

impl<'a> Resolver<'a> {
    /// Returns an error if the listener can't be accepted.
    pub(super) fn listener(&self, listener: &Listener) -> Result<Certificate<'a>, Problem> {
        const INVALID: &str = "InvalidCertificateRef";
        let tls = &listener.tls;
        if tls.mode.as_deref().is_some_and(|mode| mode != "Terminate") {
            return Err(Problem::unsupported("tls.mode must be Terminate"));
        }
        let source = tls.options.get(CERTIFICATE).map(String::as_str);
        let allowed: &[&str] = match source {
            None | Some("cluster") => &[CERTIFICATE],
            Some("acme") => &[CERTIFICATE, NAMES],
            Some(_) => &[CERTIFICATE, NAMES, KEY_TYPE, DURATION],
        };
        if let Some(key) = tls.options.keys().find(|key| !allowed.contains(&key.as_str())) {
            return Err(Problem::unsupported(format!(
                "the TLS options for this source of certificates are {}, not {key:?}",
                allowed.join(", ")
            )));
        }
        let needs = match (source, &tls.certificate_refs[..]) {
            (Some("cluster"), []) => Ok(Vec::new()),
            (Some("acme"), []) => {
                let namespace = &self.gateway.namespace;
                let need = |host| CertificateNeed::Acme { namespace: namespace.clone(), host };
                Ok(names(listener)?.into_iter().map(need).collect())
            }
            (Some(source), []) => Ok(vec![CertificateNeed::Issuer {
                gateway: self.gateway.clone(),
                issuer: issuer_from_options(source, &tls.options)?,
                hosts: names(listener)?,
            }]),
            (None, [reference]) => {
                self.secret(reference, CertificateNeed::Secret).unwrap_or_else(|| {
                    Err(Problem::new(INVALID, "certificateRefs must refer to a Secret"))
                })
            }
            _ => {
                return Err(Problem::unsupported(format!(
                    "set either the TLS option {CERTIFICATE} or one entry of certificateRefs"
                )));
            }
        };
        Ok(self.progress(needs, matches!(source, Some("cluster" | "acme")), INVALID))
    }

    /// Resolves `tls.backend.clientCertificateRef`.
    pub(super) fn client(&self, reference: &Reference) -> Certificate<'a> {
        const INVALID: &str = "InvalidClientCertificateRef";
        let needs = self.secret(reference, CertificateNeed::ClientSecret).unwrap_or_else(|| {
            let Reference { group, kind, namespace, name } = reference;
            let [group, kind, name] =
                [group, kind, name].map(|it| it.as_deref().unwrap_or_default());
            let is_local = namespace.as_ref().is_none_or(|it| *it == self.gateway.namespace);
            let message = "clientCertificateRef must refer to a Secret, or without a namespace to \
                           a cert-manager issuer";
            let issuer = issuer(group, kind, name).filter(|_| is_local && kind != "Secret");
            let issuer = issuer.ok_or_else(|| Problem::new(INVALID, message))?;
            Ok(vec![CertificateNeed::ClientIssuer { gateway: self.gateway.clone(), issuer }])
        });
        self.progress(needs, false, INVALID)
    }

    /// Returns `None` if the reference is to another kind.
    fn secret(
        &self,
        reference: &Reference,
        need: fn(Name) -> CertificateNeed,
    ) -> Option<Result<Vec<CertificateNeed>, Problem>> {
        let secret = reference.in_core_group("Secret", &self.gateway.namespace)?;
        Some(self.require_grant(&secret).map(|()| vec![need(secret)]))
    }

    fn require_grant(&self, secret: &Name) -> Result<(), Problem> {
        self.objects.require_grant(Kind::Gateway, &self.gateway.namespace, "Secret", secret)
    }

    /// Combines the states of `needs`. `invalid` is the reason to report for a failed one.
    fn progress(
        &self,
        needs: Result<Vec<CertificateNeed>, Problem>,
        is_in_cluster: bool,
        invalid: &'static str,
    ) -> Certificate<'a> {
        let mut it = Certificate { is_in_cluster, ..Certificate::default() };
        match needs {
            Ok(needs) => it.needs = needs,
            Err(problem) => it.unresolved = Some(problem),
        }
        for need in &it.needs {
            match self.states.get(need) {
                Some(CertificateState::Ready { chain_pem, note }) => {
                    it.chain = it.chain.or((!is_in_cluster).then_some(chain_pem.as_str()));
                    it.note = it.note.or(note.as_deref());
                }
                Some(CertificateState::Interim { chain_pem, note, secret, is_invalid })
                    if secret.as_ref().is_none_or(|secret| self.require_grant(secret).is_ok()) =>
                {
                    it.chain = Some(chain_pem);
                    it.note = Some(note);
                    if *is_invalid {
                        it.unresolved = Some(Problem::new(invalid, note));
                    }
                }
                Some(CertificateState::Failed(error)) => {
                    it.unresolved = Some(Problem::new(invalid, error));
                }
                Some(CertificateState::Pending(text)) => {
                    it.pending = Some(Problem::new("Pending", text));
                }
                Some(CertificateState::Interim { .. }) | None => {
                    it.pending = Some(Problem::new("Pending", "waiting for the certificate"));
                }
            }
        }
        it
    }
}

/// Returns the names to request a certificate for.
fn names(listener: &Listener) -> Result<Vec<String>, Problem> {
    let list = listener.tls.options.get(NAMES).or(listener.hostname.as_ref()).ok_or_else(|| {
        Problem::unsupported(format!(
            "to request a certificate, set hostname or the option {NAMES}"
        ))
    })?;
    let site = listener.hostname.as_deref().map_or(Ok(Host::ANY), Host::parse)?;
    let mut names = Vec::<String>::new();
    for name in list.split(',').map(str::trim) {
        let host = Host::parse(name)?;
        if host.intersection(site) != Some(host) {
            return Err(Problem::unsupported(format!("the listener's hostname excludes {name}")));
        }
        if !names.iter().any(|other| other == name) {
            names.push(name.to_owned());
        }
        if names.len() > MAX_NAMES {
            return Err(Problem::unsupported(format!("{NAMES} has more than {MAX_NAMES} names")));
        }
    }
    Ok(names)
}

/// Parses `KIND/NAME` or `KIND.GROUP/NAME`, and the options for the requests.
fn issuer_from_options(text: &str, options: &BTreeMap<String, String>) -> Result<Issuer, Problem> {
    let (kind, name) = text.split_once('/').unwrap_or_default();
    let (kind, group) = kind.split_once('.').unwrap_or((kind, CERT_MANAGER));
    let mut issuer = issuer(group, kind, name).ok_or_else(|| {
        Problem::unsupported(format!(
            "{CERTIFICATE} must be acme, cluster, Issuer/NAME, ClusterIssuer/NAME, or \
             KIND.GROUP/NAME for an external issuer"
        ))
    })?;
    if let Some(text) = options.get(KEY_TYPE) {
        let names = KEY_TYPES.map(|key| key.to_string());
        let index = names.iter().position(|name| name == text).ok_or_else(|| {
            Problem::unsupported(format!("{KEY_TYPE} must be one of {}", names.join(", ")))
        })?;
        // Naming the default does not request another certificate.
        issuer.key = Some(KEY_TYPES[index]).filter(|&key| key != KeyAlgorithm::P256);
    }
    if let Some(text) = options.get(DURATION) {
        let duration = milliseconds(text).map(Duration::from_millis);
        issuer.duration = Some(duration.filter(|&it| it >= MIN_DURATION).ok_or_else(|| {
            Problem::unsupported(format!("{DURATION} must be like 720h, and at least 1h"))
        })?);
    }
    Ok(issuer)
}

fn issuer(group: &str, kind: &str, name: &str) -> Option<Issuer> {
    let is_kind = match group {
        CERT_MANAGER => matches!(kind, "Issuer" | "ClusterIssuer"),
        _ => (1..=63).contains(&kind.len()) && kind.bytes().all(|it| it.is_ascii_alphanumeric()),
    };
    let [group, kind, name] = [group, kind, name].map(str::to_owned);
    (is_kind && is_object_name(&group) && is_object_name(&name)).then_some(Issuer {
        group,
        kind,
        name,
        key: None,
        duration: None,
    })
}
