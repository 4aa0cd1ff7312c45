//! Chooses the certificate to serve for each configured file: the one in the file, unless it would
//! be worse for clients than the previous one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use time::{Duration, OffsetDateTime};

use crate::certs::chain::parse;
use crate::certs::files::{CertificateError, LoadedCertificate};
use crate::certs::health::{
    KeyState, KnownKeys, Problem, is_issued_by, key_type_problem, missing_issuer,
    uncovered_site_hosts,
};
use crate::certs::history::{ChangeId, History};
use crate::certs::interim::InterimCertificate;
use crate::certs::retained::RetainedChain;
use crate::certs::selection::Certificates;
use crate::certs::validation::{self, Verdict};
use crate::config::{HostPattern, SiteSettings};
use crate::file_loader::{Effect, FileProblem};
use crate::finding::Kind;
use crate::signing::Side;

/// A site's certificates from files, or the client certificate for an upstream.
pub(crate) struct SiteCertificates {
    pub(crate) side: Side,
    /// Whether the clients may be browsers.
    pub(crate) is_for_https: bool,
    pub(crate) served: Vec<ServedCertificate>,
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
    side: Side,
    pub(crate) certificate: Arc<LoadedCertificate>,
    pub(crate) name_problems: Vec<Problem>,
}

/// A certificate's impact on clients, for comparison: the severity of its worst problem, then the
/// number of uncovered hosts.
type Impact = (u8, usize);

/// The minimum impact of a certificate whose key has not made a test signature yet.
const UNTESTED_KEY_IMPACT: Impact = (1, 0);

/// The least impact of a certificate that clients refuse for all hosts.
const REFUSED_IMPACT: Impact = (2, 0);

/// This long before a certificate expires, a replacement needs no valid path: the trust store may
/// be outdated. It is at most a tenth of the lifetime.
const LAST_RESORT_PERIOD: Duration = Duration::HOUR;

/// Why a replacement is worse for clients. `kind` gives the cause in one word.
pub(crate) struct Objection {
    pub(crate) kind: &'static str,
    pub(crate) reason: String,
}

impl SiteCertificates {
    pub(crate) fn new(side: Side) -> Self {
        let interim = Vec::new();
        Self {
            side,
            is_for_https: false,
            served: Vec::new(),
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
        own.chain(interim).chain(self.pending.clone()).chain(files).chain(key_type)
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

    /// Returns the certificates that are served although no configured file has them.
    pub(crate) fn retained(&self) -> impl Iterator<Item = RetainedChain> {
        let retained = self.served.iter().filter(|served| served.rejected.is_some());
        let retained = retained.map(|served| (&served.path, &served.certificate));
        let all = retained.chain(self.interim.iter().map(|it| (&it.path, &it.certificate)));
        all.map(|(path, it)| RetainedChain::new(path.clone(), &it.certified_key.cert))
    }

    /// Whether a rejected replacement has become usable. Blocks.
    pub(crate) fn has_usable_replacement(
        &self,
        history: &History,
        keys: &KnownKeys,
        now: OffsetDateTime,
    ) -> bool {
        self.served.iter().any(|served| {
            let candidate =
                served.rejected.as_ref().and_then(|rejected| rejected.candidate.as_ref());
            candidate.is_some_and(|candidate| {
                let current = served.as_candidate(self.side);
                let file = Some(&*served.path);
                !candidate.awaits_proof(&current, keys, now)
                    && candidate.clone().compare(&current, file, history, keys, now).is_ok()
            })
        })
    }

    /// Returns the certificate that this site served for the same file before. For a new file, this
    /// is the certificate at the same position, if its own file is no longer configured.
    pub(crate) fn previous_for(
        &self,
        index: usize,
        files: &[PathBuf],
    ) -> Option<&ServedCertificate> {
        let same = self.served.iter().find(|served| served.path == files[index]);
        let replaced = self.served.get(index).filter(|served| !files.contains(&served.path));
        same.or(replaced)
    }
}

impl ServedCertificate {
    fn as_candidate(&self, side: Side) -> Candidate {
        Candidate {
            side,
            certificate: Arc::clone(&self.certificate),
            name_problems: self.name_problems.clone(),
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
        Self { side, certificate: Arc::clone(certificate), name_problems }
    }

    /// For a certificate that was looked up by its name.
    pub(crate) fn from_lookup(certificate: Arc<LoadedCertificate>) -> Self {
        Self { side: Side::Server, certificate, name_problems: Vec::new() }
    }

    pub(crate) fn serve(
        self,
        path: &Path,
        rejected: Option<RejectedReplacement>,
    ) -> ServedCertificate {
        let Self { certificate, name_problems, .. } = self;
        ServedCertificate { path: path.to_owned(), certificate, name_problems, rejected }
    }

    /// Whether this certificate's key must make a test signature before it replaces `current`.
    pub(crate) fn awaits_proof(
        &self,
        current: &Self,
        keys: &KnownKeys,
        now: OffsetDateTime,
    ) -> bool {
        matches!(self.certificate.key_state(keys), KeyState::Unknown)
            && current.impact(keys, now) < UNTESTED_KEY_IMPACT
    }

    /// Decides whether this certificate, from `file`, may replace `current`. Blocks.
    pub(crate) fn compare(
        &mut self,
        current: &Self,
        file: Option<&Path>,
        history: &History,
        keys: &KnownKeys,
        now: OffsetDateTime,
    ) -> Result<(), Objection> {
        let old = &*current.certificate;
        let new = Arc::clone(&self.certificate.certified_key);
        if new.cert == old.certified_key.cert {
            let LoadedCertificate { defects, expiring_issuers, .. } =
                Arc::make_mut(&mut self.certificate);
            expiring_issuers.clone_from(&old.expiring_issuers);
            defects.is_issuer_trusted |= old.defects.is_issuer_trusted;
            defects.gap.clone_from(&old.defects.gap);
            return Ok(());
        }
        let tolerated = current.impact(keys, now);
        let verdict = if tolerated < REFUSED_IMPACT {
            validation::judge(&new.cert, &old.certified_key.cert, file, self.side, now)
        } else {
            Verdict::Unknown
        };
        if matches!(verdict, Verdict::Valid) {
            self.note_valid_path(old, now);
        }
        let lifetime = old.validity.not_after - old.validity.not_before;
        let has_time = old.usable_until(keys) - now > LAST_RESORT_PERIOD.min(lifetime / 10);
        let worst = self.problems(keys, now).max_by_key(Problem::severity);
        let (kind, reason, change) =
            match (worst.filter(|_| self.impact(keys, now) > tolerated), verdict) {
                (None, Verdict::Refused { reason, change }) if has_time => {
                    (Kind::BrokenChain, reason, Some(change))
                }
                (None, _) => return Ok(()),
                (Some(Problem::BrokenChain(reason)), Verdict::Refused { change, .. }) => {
                    (Kind::BrokenChain, reason.to_string(), Some(change))
                }
                // No handshake could succeed, so there is nothing to accept.
                (Some(it @ (Problem::Key(_) | Problem::LeafNotFirst)), _) => {
                    (it.kind(), it.to_string(), None)
                }
                (Some(it), _) => (it.kind(), it.to_string(), Some(ChangeId::new(&new.cert[0]))),
            };
        let reason = match change {
            _ if history.is_revoked(&old.certified_key.cert[0]) => None,
            Some(change) => history.refuse(change, &reason),
            None => Some(reason),
        };
        reason.map_or(Ok(()), |reason| Err(Objection { kind: kind.label(), reason }))
    }

    /// Updates the chain's defects, after it has proved to be a valid replacement for `old`.
    fn note_valid_path(&mut self, old: &LoadedCertificate, now: OffsetDateTime) {
        // The path does without the expired certificates. A leaf alone is too little evidence.
        if old.certified_key.cert.len() > 1 && !self.certificate.expiring_issuers.is_empty() {
            for issuer in &mut Arc::make_mut(&mut self.certificate).expiring_issuers {
                issuer.is_required &= !issuer.expiry.has_expired(now.unix_timestamp());
            }
        }
        let new = Arc::clone(&self.certificate.certified_key);
        let mut issuers = old.certified_key.cert.iter().skip(1).filter_map(|it| parse(it).ok());
        if self.certificate.defects.wrong_issuer.is_some() {
            Arc::make_mut(&mut self.certificate).defects.is_issuer_trusted = true;
        } else if let [leaf] = &new.cert[..]
            && let Ok(leaf) = parse(leaf)
            && !old.defects.is_issuer_trusted
            && issuers.any(|it| !is_issued_by(&it, &it))
        {
            // The previous chain shows only the name of the issuer, which may not be a root.
            Arc::make_mut(&mut self.certificate).defects.gap =
                missing_issuer(&[&leaf]).map(Arc::from);
        }
    }

    fn impact(&self, keys: &KnownKeys, now: OffsetDateTime) -> Impact {
        let worst = self.problems(keys, now).map(|problem| problem.severity()).max();
        (worst.unwrap_or(0), self.name_problems.len())
    }

    pub(crate) fn problems(
        &self,
        keys: &KnownKeys,
        now: OffsetDateTime,
    ) -> impl Iterator<Item = Problem> {
        let validity_problems = self.certificate.all_problems(self.side, keys, now);
        validity_problems.chain(self.name_problems.iter().cloned())
    }
}

impl RejectedReplacement {
    pub(crate) fn unreadable(error: &CertificateError) -> Self {
        let reason = error.to_string().into();
        Self { problem: Problem::Stale { kind: "unreadable", reason }, candidate: None }
    }
}
