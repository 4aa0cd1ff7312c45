//! The trust anchor of a key machine, which certifies its engines and its web machines.
//!
//! Its key belongs to a crypto user without a password, which logs in by the engines' own uid. So a
//! web machine can neither use nor lock that account, and root needs no password for it.

use std::path::Path;

use hsm_certs::{
    AlternativeName, CaProfile, Certificate, CertificateRequest, ClientKey, ClientProfile, Days,
    Issuer, RemoteKey, ServerNames, ServerProfile, Subject, SubjectText, Validity, root_ca,
};
use keycore_wire::{
    Attributes, ClusterCsr, ClusterName, FindKey, KeyAlgorithm, KeySelector, ListClients,
    RefusalCode, SetClusterCertificate, SpkiSha256, TRUST_ANCHOR_USER, UserInfo, UserName,
    UserSetPeerUid,
};
use time::OffsetDateTime;

use crate::account::Account;
use crate::cert;
use crate::connection::{Connection, UserClient};
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::steps::certificates::keys::{ensure_key_of, valid_for};
use crate::setup::steps::certificates::pem::{read_chain, sha256};
use crate::setup::steps::cluster::Cluster;
use crate::setup::steps::engines;
use crate::setup::steps::remote::TLS_NAME;
use crate::setup::steps::session::Session;

/// A copy of the current anchor, which the store has.
pub(crate) const FILE: &str = "/etc/hsm-engine/trust-anchor.pem";

/// The name of the user, and the label of its first key.
const NAME: &str = TRUST_ANCHOR_USER;

const DAYS: u32 = 7300;

pub(crate) struct Anchor<'a> {
    pub(crate) engine_account: &'a Account,
    pub(crate) sockets: &'a Path,
    pub(crate) context: &'a Context,
}

impl Anchor<'_> {
    fn user() -> UserName {
        NAME.parse().expect("a valid name")
    }

    /// Fails unless setup manages the cluster's trust anchor. Updates [`FILE`], because another key
    /// machine may have replaced that anchor.
    pub(crate) fn check_is_trusted(&self) -> Result<(), CliError> {
        let path = Path::new(FILE);
        let mut client = engines::connect(self.sockets, self.context.timeout)?;
        let list = client.call(&ListClients { after: None })?;
        if files::exists(path) && read_chain(path)?.der() == list.trust_anchor {
            return Ok(());
        }
        // Only setup makes the store keep a list.
        if list.enforced_by.is_some() {
            let anchor = Certificate::from_pem(&list.trust_anchor)?;
            files::replace(path, anchor.pem().as_bytes(), files::PUBLIC)?;
            self.context.created(FILE);
            return Ok(());
        }
        Err(CliError::setup(
            CliError::REFUSED,
            format!("the cluster's trust anchor is not in {FILE}"),
            "if setup created it, copy /etc/hsm-proxy/remote/trust-anchor.pem of a web machine \
             there. With your own CA, see \"Engines on other machines\" in docs/cluster.md",
        ))
    }

    pub(crate) fn can_log_in(&self, users: &[UserInfo]) -> bool {
        let uid = Some(self.engine_account.uid);
        users.iter().any(|user| user.name.as_str() == NAME && user.peer_uid == uid)
    }

    /// Creates the anchor's user, or gives it the uid that the engines have after a restore.
    pub(crate) fn ensure_user(
        &self,
        cluster: &Cluster<'_>,
        admin: &Session,
        users: &[UserInfo],
    ) -> Result<(), CliError> {
        let name = Self::user();
        let uid = self.engine_account.uid;
        if self.can_log_in(users) {
            return Ok(());
        }
        if let Some(UserInfo { name: other, .. }) = users.iter().find(|it| it.peer_uid == Some(uid))
        {
            return Err(CliError::setup(
                CliError::REFUSED,
                format!("the engines' own uid {uid} logs in as {other}"),
                format!(
                    "run hsm --user ADMIN user set-peer-uid {other} with --none or another \
                     --peer-uid, then this command again"
                ),
            ));
        }
        if users.iter().all(|user| user.name != name) {
            return cluster.create(admin, &name, None, Some(uid));
        }
        admin.borrow_mut().call(&UserSetPeerUid { name: name.clone(), peer_uid: Some(uid) })?;
        self.context.created(format_args!("login of {name} by uid {uid}"));
        Ok(())
    }

    /// Creates the anchor unless it exists, and gives the cluster a certificate from it.
    pub(crate) fn certify_cluster(&self, admin: &Session) -> Result<(), CliError> {
        files::ensure(FILE.as_ref(), files::PUBLIC, self.context, || Ok(self.create(NAME)?.pem()))?;
        let request = self.cluster_certificate(admin, &read_chain(FILE.as_ref())?)?;
        admin.borrow_mut().call(&request)?;
        self.context.created("the cluster's certificate");
        Ok(())
    }

    /// Returns a new anchor for the key with this label, which is generated unless it exists.
    pub(crate) fn create(&self, label: &str) -> Result<Certificate, CliError> {
        self.as_user(|engine| {
            let algorithm = KeyAlgorithm::MlDsa87;
            let key =
                ensure_key_of(algorithm, engine.direct()?, label, Attributes::SIGN, self.context)?;
            let name = format!("hsm-engine CA {}", key.info().id).parse();
            let profile = CaProfile::new(name.map_err(hsm_certs::Error::from)?, valid_for(DAYS)?);
            Ok(root_ca(&key, &CaProfile { path_length: Some(0), ..profile })?)
        })
    }

    /// Has `anchor` issue a certificate to the cluster, and returns the request that installs it.
    pub(crate) fn cluster_certificate(
        &self,
        admin: &Session,
        anchor: &Certificate,
    ) -> Result<SetClusterCertificate, CliError> {
        let names = vec![ClusterName::Dns(TLS_NAME.to_owned())];
        let request = admin.borrow_mut().call(&ClusterCsr { names })?;
        let request = CertificateRequest::from_der(&request.der)?;
        let issued = self.issue(anchor, |issuer, validity| {
            let names = ServerNames::new([AlternativeName::Dns(TLS_NAME.parse()?)])?;
            issuer.issue(request.subject_key(), &ServerProfile::new(names, validity))
        })?;
        let chain = vec![issued.der().to_vec()];
        Ok(SetClusterCertificate { chain, trust_anchor: anchor.der().to_vec() })
    }

    /// Returns the algorithm of an anchor, or `None` if this user does not have its key.
    pub(crate) fn algorithm(&self, anchor: &Certificate) -> Result<Option<KeyAlgorithm>, CliError> {
        let request = FindKey { key: key_of(anchor)? };
        match self.as_user(|engine| engine.call(&request)) {
            Err(error) if error.is_refusal(RefusalCode::NotFound) => Ok(None),
            key => Ok(Some(key?.algorithm)),
        }
    }

    pub(crate) fn certify_client(
        &self,
        key: &ClientKey,
        name: &SubjectText,
    ) -> Result<Certificate, CliError> {
        let subject = Subject { common_name: Some(name.clone()), organization: None };
        let request = CertificateRequest::from_pem(key.request(&subject)?.as_bytes())?;
        self.issue(&read_chain(FILE.as_ref())?, |issuer, validity| {
            let profile = ClientProfile { common_name: name.clone(), organization: None, validity };
            issuer.issue_client(request.subject_key(), &profile)
        })
    }

    /// Returns whether `hsm setup --remove-proxy` of 0.7.0 has revoked a certificate.
    pub(crate) fn has_revoked(&self, client: &Certificate) -> Result<bool, CliError> {
        let anchor = read_chain(FILE.as_ref())?;
        self.as_user(|engine| cert::is_revoked(engine, &anchor, client))
    }

    /// Has `sign` issue a certificate that lasts until the anchor's last day, and records it.
    fn issue(
        &self,
        anchor: &Certificate,
        sign: impl FnOnce(&Issuer<'_, '_>, Validity) -> Result<Certificate, hsm_certs::Error> + Send,
    ) -> Result<Certificate, CliError> {
        let now = OffsetDateTime::now_utc();
        let days_left = (anchor.summary()?.not_after - now).whole_days();
        let days = Days::new(u32::try_from(days_left).unwrap_or(0).max(1));
        let validity = Validity::starting(now, days.map_err(hsm_certs::Error::from)?);
        self.as_user(|engine| {
            let session = engine.direct()?;
            let key = match RemoteKey::load(session, key_of(anchor)?).map_err(CliError::from) {
                Err(error) if error.is_refusal(RefusalCode::NotFound) => return Err(no_key()),
                key => key?,
            };
            let issued = sign(&Issuer::new(anchor.pem().as_bytes(), &key)?, validity)?;
            let guarded = cert::guard_own_key(session, anchor);
            let recorded = cert::Registry::new(anchor)?.record(session, &issued);
            for warning in [guarded, recorded].into_iter().flatten() {
                self.context.warn(warning);
            }
            Ok(issued)
        })
    }

    pub(crate) fn as_user<T: Send>(
        &self,
        work: impl FnOnce(&UserClient) -> Result<T, CliError> + Send,
    ) -> Result<T, CliError> {
        self.engine_account.impersonate(|| {
            Connection::with_peer_login(Self::user(), self.sockets, self.context.timeout)
                .as_user(work)
        })
    }
}

fn key_of(anchor: &Certificate) -> Result<KeySelector, CliError> {
    Ok(KeySelector::SpkiSha256(SpkiSha256(sha256(&anchor.public_key()?.spki()))))
}

fn no_key() -> CliError {
    CliError::setup(
        CliError::REFUSED,
        format!("the engines lack the key of {FILE}, as in a backup from before that was made"),
        "restore a newer backup. If there is none, delete that file, run hsm setup --engines-only, \
         and add and join each web machine again",
    )
}
