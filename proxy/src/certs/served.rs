//! Chooses the certificate to serve for each configured file: the one in the file, unless it would
//! be worse for clients than the previous one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use time::OffsetDateTime;

use crate::certs::chain::Chain;
use crate::certs::files::{CertificateError, LoadedCertificate};
use crate::certs::health::{KeyState, KnownKeys, Problem, key_type_problem, uncovered_site_hosts};
use crate::certs::history::History;
use crate::certs::interim::InterimCertificate;
use crate::certs::ocsp;
use crate::certs::replacement::{Decision, Judge};
use crate::certs::retained::RetainedChain;
use crate::certs::selection::Certificates;
use crate::certs::trust_anchor::Audience;
use crate::config::{HostPattern, SiteSettings};
use crate::file_loader::{Effect, FileProblem};
use crate::signing::Side;

/// A site's certificates from files, or the client certificate for an upstream.
pub(crate) struct SiteCertificates {
    pub(crate) side: Side,
    /// Whether the clients may be browsers.
    pub(crate) is_for_https: bool,
    /// The configured files, in their order.
    pub(crate) files: Vec<PathBuf>,
    pub(crate) served: Vec<ServedCertificate>,
    /// The certificates that only clients with their trust anchor get.
    pub(crate) negotiated: Vec<ServedCertificate>,
    /// Why the post-quantum certificate from ACME can't be loaded.
    pub(crate) unreadable_post_quantum: Option<Problem>,
    /// The certificates of the hosts that `served` does not serve.
    pub(crate) interim: Vec<InterimCertificate>,
    /// Why there is no certificate yet, if it is obtained through ACME.
    pub(crate) pending: Option<Problem>,
    /// The files of the site or upstream that can't be used.
    pub(crate) file_problems: Vec<FileProblem>,
}

/// A certificate that a site serves.
#[derive(Clone)]
pub(crate) struct ServedCertificate {
    /// The file that the configuration names.
    pub(crate) path: PathBuf,
    pub(crate) certificate: Arc<LoadedCertificate>,
    /// A problem for each host of the site that the certificate does not cover.
    pub(crate) name_problems: Vec<Problem>,
    /// Set if this certificate is served instead of the one in the file.
    pub(crate) rejected: Option<RejectedReplacement>,
    /// See [`Candidate::may_lack_names`].
    may_lack_names: bool,
}

/// A replacement certificate that is not served, and why.
#[derive(Clone)]
pub(crate) struct RejectedReplacement {
    pub(crate) problem: Problem,
    /// The certificate in the file, if it could be read.
    pub(crate) candidate: Option<Candidate>,
}

/// A certificate that could be served.
#[derive(Clone)]
pub(crate) struct Candidate {
    pub(super) side: Side,
    pub(crate) certificate: Arc<LoadedCertificate>,
    pub(crate) name_problems: Vec<Problem>,
    pub(super) covers_a_host: bool,
    /// Whether it is an ACME site's, and covers a host. The other hosts then lose nothing by it,
    /// because they keep their previous certificate as an interim one.
    pub(super) may_lack_names: bool,
    /// Whether the site's OCSP response says so. Set only for a predecessor.
    pub(super) is_revoked: bool,
}

impl SiteCertificates {
    pub(crate) fn new(side: Side) -> Self {
        let interim = Vec::new();
        Self {
            side,
            is_for_https: false,
            files: Vec::new(),
            served: Vec::new(),
            negotiated: Vec::new(),
            unreadable_post_quantum: None,
            interim,
            pending: None,
            file_problems: Vec::new(),
        }
    }

    /// Whether a host is served with an interim certificate.
    pub(crate) fn has_interim(&self, host: &HostPattern) -> bool {
        self.interim.iter().any(|interim| interim.hosts.contains(host))
    }

    /// Returns the certificates that clients get, each with its file.
    pub(crate) fn in_use(&self) -> impl Iterator<Item = (&Path, &Arc<LoadedCertificate>)> {
        let own = self.served.iter().map(|it| (&*it.path, &it.certificate));
        own.chain(self.interim.iter().map(|it| (&*it.path, &it.certificate)))
    }

    /// Returns the current and upcoming problems of these certificates.
    pub(crate) fn problems(
        &self,
        keys: &KnownKeys,
        now: OffsetDateTime,
    ) -> impl Iterator<Item = Problem> {
        let problems_of = move |served: &ServedCertificate| {
            let validity_problems = served.certificate.all_problems(self.side, keys, now);
            let rejected = served.rejected.iter().map(|rejected| rejected.problem.clone());
            validity_problems
                .chain(served.name_problems.iter().cloned())
                .chain(rejected)
                .collect::<Vec<_>>()
        };
        let files = self.file_problems.iter().cloned().map(Problem::File);
        let own = self.served.iter().flat_map(problems_of).filter(
            |problem| !matches!(problem, Problem::NameMismatch(host, _) if self.has_interim(host)),
        );
        let interim = self
            .interim
            .iter()
            .flat_map(move |it| it.certificate.all_problems(self.side, keys, now));
        let algorithms = self.served.iter().filter_map(|it| it.certificate.algorithm);
        let key_type = key_type_problem(algorithms).filter(|_| self.is_for_https);
        let negotiated = self.negotiated.iter().flat_map(move |it| {
            let anchor = it.certificate.audience.anchor().err();
            let anchor = anchor.map(Problem::unusable_negotiated);
            problems_of(it).into_iter().map(Problem::of_negotiated).chain(anchor)
        });
        let mut negotiated: Vec<_> =
            negotiated.chain(self.unreadable_post_quantum.clone()).collect();
        if self.is_for_https && self.served.iter().any(ServedCertificate::is_negotiated) {
            let reason = "the site has no other one, so all clients get it, and most refuse it";
            negotiated.push(Problem::unusable_negotiated(reason));
        }
        own.chain(interim)
            .chain(self.pending.clone())
            .chain(files)
            .chain(key_type)
            .chain(negotiated)
    }

    /// Passes the health of each certificate to the site's `selection`, so that clients get one
    /// that works.
    pub(crate) fn update_order(
        &self,
        selection: &Certificates,
        keys: &KnownKeys,
        now: OffsetDateTime,
    ) {
        for ServedCertificate { certificate, name_problems, .. } in &self.served {
            let can_sign = !matches!(certificate.key_state(keys), KeyState::Unusable(_));
            let is_valid = name_problems.is_empty()
                && certificate
                    .all_problems(self.side, keys, now)
                    .all(|problem| problem.severity() == 0);
            selection.set_health(&certificate.certified_key, can_sign, is_valid);
        }
    }

    /// Whether all handshakes fail because a file can't be used.
    pub(crate) fn lacks_file(&self) -> bool {
        self.file_problems.iter().any(|problem| problem.effect == Effect::AllRefused)
    }

    /// Returns when the first of them expires, or when the key of one is deleted.
    pub(crate) fn usable_until(&self, keys: &KnownKeys) -> Option<OffsetDateTime> {
        self.in_use().map(|(_, certificate)| certificate.usable_until(keys)).min()
    }

    /// Returns the served certificates and rejected replacements, whose keys must all be checked.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<LoadedCertificate>> {
        let rejected = self.served.iter().filter_map(|it| it.rejected.as_ref()?.candidate.as_ref());
        rejected.map(|candidate| &candidate.certificate).chain(self.in_use().map(|it| it.1))
    }

    /// Like [`Self::all`], for the negotiated certificates.
    pub(crate) fn all_negotiated(&self) -> impl Iterator<Item = &Arc<LoadedCertificate>> {
        self.negotiated.iter().flat_map(|it| {
            let rejected = it.rejected.as_ref().and_then(|it| it.candidate.as_ref());
            [&it.certificate].into_iter().chain(rejected.map(|it| &it.certificate))
        })
    }

    /// Returns the certificates that are served although no configured file has them.
    pub(crate) fn retained(&self) -> impl Iterator<Item = RetainedChain> {
        let retained = self.served.iter().filter(|served| served.rejected.is_some());
        let retained = retained.map(|served| (&served.path, &served.certificate));
        let all = retained.chain(self.interim.iter().map(|it| (&it.path, &it.certificate)));
        all.map(|(path, it)| RetainedChain::new(path.clone(), &it.certified_key.cert))
    }

    /// Whether a rejected replacement has become usable, or an interim certificate has expired and
    /// can give way to the site's own. Blocks.
    pub(crate) fn has_usable_replacement(
        &self,
        history: &History,
        keys: &KnownKeys,
        now: OffsetDateTime,
    ) -> bool {
        let has_expired = |it: &InterimCertificate| now > it.certificate.validity.not_after;
        if !self.served.is_empty() && self.interim.iter().any(has_expired) {
            return true;
        }
        self.served.iter().chain(&self.negotiated).any(|served| {
            let rejected = served.rejected.as_ref();
            let Some(mut new) = rejected.and_then(|it| it.candidate.clone()) else { return false };
            let judge = Judge { history, keys, file: Some(&served.path), now };
            // The caller has tested the keys.
            let decision = judge.decide(&mut new, &served.as_candidate(self.side), |_| Ok(()));
            matches!(decision, Decision::Replace)
        })
    }

    /// Returns the certificate that this site served for the same file before. For a new file, this
    /// is the certificate at the same position, if its own file is no longer configured.
    pub(crate) fn previous_for(
        &self,
        index: usize,
        files: &[PathBuf],
    ) -> Option<&ServedCertificate> {
        let find =
            |path: &PathBuf| self.served.iter().chain(&self.negotiated).find(|it| it.path == *path);
        let replaced = self.files.get(index).filter(|path| !files.contains(path));
        find(&files[index]).or_else(|| find(replaced?))
    }
}

impl ServedCertificate {
    /// Whether it is meant only for the clients that name its trust anchor.
    pub(crate) fn is_negotiated(&self) -> bool {
        self.certificate.audience != Audience::Everyone
    }

    /// Returns the chain that is served instead of the one in the file, and why.
    pub(crate) fn retained_chain(&self) -> Option<(Chain, &Problem)> {
        let problem = &self.rejected.as_ref()?.problem;
        let chain = Chain::from_der(self.certificate.certified_key.cert.clone(), &self.path);
        Some((chain.ok()?, problem))
    }

    fn as_candidate(&self, side: Side) -> Candidate {
        Candidate {
            side,
            certificate: Arc::clone(&self.certificate),
            name_problems: self.name_problems.clone(),
            // Otherwise only a replacement without a key is refused, and that does not change.
            covers_a_host: true,
            may_lack_names: self.may_lack_names,
            is_revoked: false,
        }
    }
}

impl Candidate {
    /// Without a site, the certificate is an upstream's client certificate.
    pub(crate) fn new(certificate: &Arc<LoadedCertificate>, site: Option<&SiteSettings>) -> Self {
        let side = if site.is_some() { Side::Server } else { Side::Client };
        let site = site.filter(|_| !certificate.defects.is_leaf_misplaced);
        let name_problems =
            site.map(|site| uncovered_site_hosts(&certificate.names, site)).unwrap_or_default();
        let covers_a_host = site.is_none_or(|site| name_problems.len() < site.host.len());
        let may_lack_names = covers_a_host && site.is_some_and(|site| site.cert.is_acme());
        let certificate = Arc::clone(certificate);
        Self { side, certificate, name_problems, covers_a_host, may_lack_names, is_revoked: false }
    }

    /// Prepares a predecessor, which the `site`'s OCSP responses may have revoked. Blocks.
    pub(crate) fn with_revocation(self, site: Option<&SiteSettings>) -> Self {
        let chain = &self.certificate.certified_key.cert;
        Self { is_revoked: site.is_some_and(|site| ocsp::is_revoked(site, chain)), ..self }
    }

    /// For a certificate that was looked up by its name.
    pub(crate) fn from_lookup(certificate: Arc<LoadedCertificate>) -> Self {
        Self {
            side: Side::Server,
            certificate,
            name_problems: Vec::new(),
            covers_a_host: true,
            may_lack_names: false,
            is_revoked: false,
        }
    }

    pub(crate) fn serve(
        self,
        path: &Path,
        rejected: Option<RejectedReplacement>,
    ) -> ServedCertificate {
        let Self { certificate, name_problems, may_lack_names, .. } = self;
        ServedCertificate {
            path: path.to_owned(),
            certificate,
            name_problems,
            rejected,
            may_lack_names,
        }
    }

    pub(crate) fn problems(
        &self,
        keys: &KnownKeys,
        now: OffsetDateTime,
    ) -> impl Iterator<Item = Problem> {
        let validity_problems = self.certificate.all_problems(self.side, keys, now);
        validity_problems.chain(self.harmful_name_problems().iter().cloned())
    }

    /// Returns the problems of the hosts that would be left without a certificate.
    pub(super) fn harmful_name_problems(&self) -> &[Problem] {
        if self.may_lack_names { &[] } else { &self.name_problems }
    }
}

impl RejectedReplacement {
    pub(crate) fn unreadable(error: &CertificateError) -> Self {
        let reason = error.to_string().into();
        Self { problem: Problem::Stale { kind: "unreadable", reason }, candidate: None }
    }
}
