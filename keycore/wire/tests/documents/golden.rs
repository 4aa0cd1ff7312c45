//! Checks that this crate writes and reads the frames in `docs/internals/wire-samples.md`, and that
//! `docs/internals/wire-protocol.md` describes every operation and refusal.
//!
//! When the protocol grows, add a sample here. `UPDATE_EXPECT=1 cargo xtask test golden` writes
//! it into the document.

use std::fmt::Write as _;

use data_encoding::HEXLOWER;
use keycore_wire::*;

#[path = "../malformed/documented.rs"]
mod documented;

use documented::{Frames, documented};

const PROTOCOL: &str = include_str!("../../../../docs/internals/wire-protocol.md");

/// The request id of every frame in the document.
const ID: u32 = 7;

fn framed(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    frame::append::<()>(&mut out, ID, |out| {
        write(out);
        Ok(())
    })
    .unwrap();
    out
}

/// Returns the body of the only frame in `bytes`.
fn body(bytes: &[u8]) -> &[u8] {
    let (frame, consumed) = frame::split(bytes, frame::MAX_FRAME).unwrap().unwrap();
    assert_eq!((frame.id, consumed), (ID, bytes.len()));
    frame.body
}

macro_rules! operations {
    ($($name:ident ($request:expr) => $reply:ident ($answer:expr);)*) => {
        /// Returns the frames that the document should print.
        fn samples() -> Frames {
            let mut frames = Frames::new();
            $(
                let request = framed(|out| encode_request(&$request, out).unwrap());
                frames.insert(concat!(stringify!($name), " request").into(), request);
                let reply = framed(|out| Reply::encode(&Ok(Reply::$reply($answer)), out));
                frames.insert(concat!(stringify!($name), " reply").into(), reply);
            )*
            let refused = framed(|out| Reply::encode(&Err(refusal()), out));
            frames.insert("DeleteKey refusal".into(), refused);
            frames
        }

        /// Returns, for each operation, whether its sample request or reply contains a `Secret`,
        /// and whether the table marks it as secret.
        fn secret_flags() -> Vec<(&'static str, bool, bool)> {
            // `Debug` prints the type's name, but not its content.
            let has_secret = |printed: String| printed.contains(&format!("{:?}", secret()));
            vec![$((
                stringify!($name),
                has_secret(format!("{:?}", $request))
                    || has_secret(format!("{:?}", Reply::$reply($answer))),
                <$name as Operation>::SECRET,
            )),*]
        }

        /// Decodes a request and encodes it again.
        fn reencode_request(bytes: &[u8]) -> (&'static str, Vec<u8>) {
            let request = Request::decode(body(bytes)).unwrap();
            let encoded = framed(|out| match &request {
                $(Request::$name(operation) => encode_request(operation, out).unwrap(),)*
            });
            (request.name(), encoded)
        }

        /// Decodes a reply to the operation and encodes it again.
        fn reencode_reply(operation: &str, bytes: &[u8]) -> Vec<u8> {
            let result = match operation {
                $(stringify!($name) => decode_reply::<$name>(body(bytes))
                    .map(|reply| Reply::$reply(reply.into())),)*
                other => panic!("no operation {other}"),
            };
            framed(|out| Reply::encode(&Ok(result.unwrap()), out))
        }
    };
}

operations! {
    Hello (Hello::new("hsm 0.1.0")) => Hello (hello_reply());
    Ping (Ping) => Done (Done);
    ClusterInfo (ClusterInfo) => ClusterStatus (status(ClusterState::Active));
    EngineHealth (EngineHealth) => EngineTroubles (EngineProblems { troubles: vec![Refusal::new(RefusalCode::AuditUnavailable, "the disk is full")] });
    EngineReport (EngineReport) => MonitoringReport (monitoring_report());
    InitializeCluster (InitializeCluster) => ClusterStatus (status(ClusterState::Initialized));
    ActivateCluster (ActivateCluster { admin: "admin".parse().unwrap(), password: secret() }) => ClusterStatus (status(ClusterState::Active));
    InitializeBy (InitializeBy { method: UnsealMethod::Custodians { needed: 2, of: 3 } }) => NewUnseal (NewUnseal { status: Box::new(status(ClusterState::Initialized)), shares: vec![secret()] });
    ChangeUnseal (ChangeUnseal { method: UnsealMethod::Passphrase, secret: Some(secret()) }) => NewUnseal (NewUnseal { status: Box::new(status(ClusterState::Active)), shares: Vec::new() });
    PrepareCustodians (PrepareCustodians { needed: 2, of: 3 }) => PreparedCustodians (PreparedCustodians { shares: vec![secret()], expires_at: UnixMillis(1_700_000_000_000) });
    ConfirmCustodians (ConfirmCustodians { shares: vec![secret()] }) => ClusterStatus (status(ClusterState::Active));
    RotateClusterKey (RotateClusterKey) => ClusterStatus (status(ClusterState::Active));
    UnsealCluster (UnsealCluster { part: secret() }) => ClusterStatus (status(ClusterState::Sealed));
    ClusterCsr (ClusterCsr { names: vec![ClusterName::Dns("hsm.example".into()), ClusterName::Ip([192, 0, 2, 1].into())] }) => CertificationRequest (CertificationRequest { der: vec![0x30, 0x00] });
    SetClusterCertificate (SetClusterCertificate { chain: vec![vec![0x30, 0x00]], trust_anchor: vec![0x30, 0x00] }) => ClusterStatus (status(ClusterState::Active));
    Login (Login { user: "web".parse().unwrap(), password: secret() }) => SessionGrant (grant());
    Resume (Resume { token: token() }) => SessionGrant (grant());
    Logout (Logout) => Done (Done);
    SessionList (SessionList { of: SessionFilter::User("web".parse().unwrap()), after: Some(SessionHandle([0xaa; 16])), limit: 64 }) => SessionPage (SessionPage { sessions: vec![session()], more: false });
    SessionEnd (SessionEnd { session: SessionHandle([0xaa; 16]) }) => Done (Done);
    EndWithConnection (EndWithConnection { process: ClientProcess([0xbb; 16]) }) => Done (Done);
    ContinueSession (ContinueSession { token: token(), process: ClientProcess([0xbb; 16]) }) => SessionGrant (grant());
    UserCreate (UserCreate { idempotency_key: IdempotencyKey([0xdd; 16]), name: "web".parse().unwrap(), role: Role::CryptoUser, password: Some(secret()), peer_uid: Some(990) }) => UserInfo (user());
    PeerLogin (PeerLogin { user: "web".parse().unwrap() }) => SessionGrant (grant());
    LoginChallenge (LoginChallenge { user: "root".parse().unwrap(), password: secret() }) => Challenge (Challenge { text: "hsm login challenge v1\n".into() });
    SignedLogin (SignedLogin { challenge: "hsm login challenge \
                                           v1\n".into(), signature: vec![0x30, 0x00] }) => SessionGrant (grant());
    UserRegisterKey (UserRegisterKey { purpose: KeyPurpose::Approval, spki: vec![0x30, 0x00], proof: vec![0x30, 0x00], current: Some(secret()) }) => UserInfo (user());
    UserRemoveKey (UserRemoveKey { name: "web".parse().unwrap(), purpose: KeyPurpose::SecondFactor }) => UserInfo (user());
    QuorumPropose (QuorumPropose { operation: Secret::new(vec![0x22, 3, b'w', b'e', b'b']) }) => QuorumToken (quorum_token());
    QuorumApprove (QuorumApprove { token: QuorumTokenId([0xab; 16]), approver: "alice".parse().unwrap(), signature: vec![0x30, 0x00] }) => QuorumToken (quorum_token());
    QuorumDelete (QuorumDelete { token: QuorumTokenId([0xab; 16]) }) => Done (Done);
    QuorumList (QuorumList) => QuorumTokens (QuorumTokens { tokens: vec![quorum_token()] });
    QuorumListOwn (QuorumListOwn) => QuorumTokens (QuorumTokens { tokens: vec![quorum_token()] });
    CreateObject (CreateObject { idempotency_key: IdempotencyKey([0xdd; 16]), content: certificate() }) => ObjectInfo (object().into());
    ReplaceObject (ReplaceObject { object: ObjectId([0xac; 16]), expected: 12, content: certificate() }) => ObjectInfo (object().into());
    DeleteObject (DeleteObject { object: ObjectId([0xac; 16]) }) => Done (Done);
    ListObjects (ListObjects { which: ObjectFilter::WithId(given_id()), after: Some(ObjectId([0xab; 16])), limit: 10 }) => ObjectPage (ObjectPage { objects: vec![object()], more: false, revision: 14, total: 3 });
    SetGivenNames (SetGivenNames { key: KeyId([0xaa; 16]), names: given_names() }) => Done (Done);
    ListNamedKeys (ListNamedKeys { which: KeyFilter::ChangedSince(12), after: None, limit: 10 }) => NamedKeyPage (NamedKeyPage { keys: vec![NamedKey { info: key(), names: given_names(), spki: vec![0x30, 0x00] }], more: true, revision: 13, total: 300 });
    KeepKey (KeepKey { key: KeyId([0xaa; 16]), label: "tls/www".parse().unwrap() }) => KeyInfo (key().into());
    QuorumPolicy (QuorumPolicy) => QuorumRules (quorum_rules());
    QuorumSetValue (QuorumSetValue { service: QuorumService::User, value: 2 }) => QuorumRules (quorum_rules());
    QuorumSetPolicy (QuorumSetPolicy { timeout_secs: Some(900), self_approval: None }) => QuorumRules (quorum_rules());
    UserSetPeerUid (UserSetPeerUid { name: "web".parse().unwrap(), peer_uid: None }) => UserInfo (user());
    UserLogout (UserLogout { name: "web".parse().unwrap() }) => Done (Done);
    UserList (UserList { after: None, limit: 256 }) => UserPage (UserPage { users: vec![user()], more: false });
    UserDelete (UserDelete { name: "web".parse().unwrap() }) => Done (Done);
    UserChangePassword (UserChangePassword { name: None, current: Some(secret()), new: Secret::new(b"new password".to_vec()) }) => Done (Done);
    GenerateKey (GenerateKey { idempotency_key: IdempotencyKey([0xdd; 16]), algorithm: KeyAlgorithm::P256, template: template() }) => KeyInfo (key().into());
    ImportKey (ImportKey { idempotency_key: IdempotencyKey([0xdd; 16]), template: template(), key: PlainKey::Pkcs8(Secret::new(vec![0x30, 0x00])) }) => KeyInfo (key().into());
    ListKeys (ListKeys { after: Some(KeyId([0xaa; 16])), limit: 10 }) => KeyPage (KeyPage { keys: vec![key()], more: true });
    FindKey (FindKey { key: KeySelector::Label("tls/www".parse().unwrap()) }) => KeyInfo (key().into());
    PublicKey (PublicKey { key: KeySelector::SpkiSha256(SpkiSha256([0xee; 32])) }) => PublicKey (PublicKeyReply { info: key(), spki: vec![0x30, 0x00] }.into());
    DeleteKey (DeleteKey { key: KeyId([0xaa; 16]) }) => Done (Done);
    SetAttribute (SetAttribute { key: KeyId([0xaa; 16]), change: AttributeChange::Set(Attribute::Extractable, false) }) => KeyInfo (key().into());
    ShareKey (ShareKey { key: KeyId([0xaa; 16]), with: "app".parse().unwrap() }) => Done (Done);
    UnshareKey (UnshareKey { key: KeyId([0xaa; 16]), with: "app".parse().unwrap() }) => Done (Done);
    ListShares (ListShares { key: KeyId([0xaa; 16]) }) => KeyShares (KeyShares { with: vec!["app".parse().unwrap()] });
    ListSharedKeys (ListSharedKeys { after: None, limit: 10 }) => KeyPage (KeyPage { keys: vec![key()], more: false });
    RotateKey (RotateKey { idempotency_key: IdempotencyKey([0xdd; 16]), key: KeyId([0xaa; 16]), grace_secs: 86_400 }) => KeyInfo (key().into());
    ListSessionKeys (ListSessionKeys) => SessionKeyList (SessionKeyList { keys: vec![key()] });
    ZeroizeKeys (ZeroizeKeys { user: "web".parse().unwrap() }) => Zeroized (Zeroized { keys: 3 });
    ZeroizeCluster (ZeroizeCluster { cluster: ClusterId([0xcc; 16]) }) => Done (Done);
    TlsSign (TlsSign { key: SpkiSha256([0xee; 32]), scheme: SignatureScheme::EcdsaP256Sha256, site: "www.example.org", message: &certificate_verify() }) => Signature (Signature { bytes: vec![0x30, 0x00] });
    TlsSignTimed (TlsSignTimed(TlsSign { key: SpkiSha256([0xee; 32]), scheme: SignatureScheme::EcdsaP256Sha256, site: "www.example.com", message: b"message" })) => TimedSignature (TimedSignature { bytes: vec![0x30, 0x00], queued_us: 3, computing_us: 200 });
    FindSignature (FindSignature::new(&[1; 64]).unwrap()) => SignatureLookup (SignatureLookup::default());
    Sign (Sign { key: KeyId([0xaa; 16]), scheme: SignatureScheme::Ed25519, message: b"message" }) => Signature (Signature { bytes: vec![0x30, 0x00] });
    BackupCreate (BackupCreate) => BackupInfo (backup());
    BackupList (BackupList { after: Some("backup.age".into()), limit: 64 }) => BackupPage (BackupPage { backups: vec![backup()], damaged: vec![("other.age".into(), "truncated".into())], more: false });
    BackupVerify (BackupVerify { identity: secret() }) => Done (Done);
    BackupRestore (BackupRestore { identity: secret(), rehearse: true }) => Done (Done);
    BackupChunk (BackupChunk { offset: 65_536, bytes: &[1, 2, 3] }) => Done (Done);
    BackupEnd (BackupEnd) => BackupContent (*backup().content);
    BackupEndBy (BackupEndBy { method: UnsealMethod::Custodians { needed: 2, of: 3 } }) => NewUnseal (NewUnseal { status: Box::new(status(ClusterState::Sealed)), shares: vec![secret()] });
    Random (Random { length: 4 }) => RandomBytes (RandomBytes { bytes: vec![1, 2, 3, 4] });
    SignData (SignData { key: KeyId([0xaa; 16]), mechanism: SignMechanism::Ecdsa(Hash::Sha256, EcdsaEncoding::Fixed), prehashed: true, data: &[0x55; 32] }) => Signature (Signature { bytes: vec![1, 2, 3, 4] });
    VerifyData (VerifyData { signer: Signer::PublicKey(&[0x30, 0x00]), mechanism: SignMechanism::RsaPss(Hash::Sha384), prehashed: false, data: b"message", signature: &[1, 2, 3, 4] }) => Done (Done);
    Encrypt (Encrypt { key: KeyId([0xaa; 16]), mechanism: CipherMechanism::AesGcm { aad: b"header" }, iv: &[], data: b"message" }) => Ciphertext (Ciphertext { iv: vec![9; 12], bytes: vec![1, 2, 3, 4] });
    Decrypt (Decrypt { key: KeyId([0xaa; 16]), mechanism: CipherMechanism::RsaOaep { hash: Hash::Sha256, label: b"" }, iv: &[], data: &[1, 2, 3, 4] }) => Plaintext (Plaintext { bytes: secret() });
    Digest (Digest { hash: Hash::Sha512, data: b"abc" }) => Digest (DigestValue { bytes: vec![1, 2, 3, 4] });
    DeriveKey (DeriveKey { idempotency_key: IdempotencyKey([0xdd; 16]), key: KeyId([0xaa; 16]), mechanism: DeriveMechanism::Hkdf { hash: Hash::Sha256, salt: b"salt", info: b"info" }, algorithm: KeyAlgorithm::Aes256, template: KeyTemplate::new("derived".parse().unwrap(), Attributes::ENCRYPT) }) => KeyInfo (Box::new(key()));
    WrapKey (WrapKey { wrapping: KeyId([0xaa; 16]), key: KeyId([0xab; 16]), mechanism: WrapMechanism::RsaAes(Hash::Sha256) }) => WrappedKey (WrappedKey { bytes: vec![1, 2, 3, 4] });
    UnwrapKey (UnwrapKey { idempotency_key: IdempotencyKey([0xdd; 16]), unwrapping: KeyId([0xaa; 16]), mechanism: WrapMechanism::AesKwp, form: KeyForm::Pkcs8, wrapped: &[1, 2, 3, 4], template: KeyTemplate::new("unwrapped".parse().unwrap(), Attributes::SIGN) }) => KeyInfo (Box::new(key()));
    EncryptInContext (EncryptInContext { context: CONTEXT, request: Encrypt { key: KeyId([0xaa; 16]), mechanism: CipherMechanism::AesGcm { aad: b"header" }, iv: &[], data: b"message" } }) => Ciphertext (Ciphertext { iv: vec![9; 12], bytes: vec![1, 2, 3, 4] });
    DecryptInContext (DecryptInContext { context: CONTEXT, request: DECRYPT }) => Plaintext (Plaintext { bytes: secret() });
    SignInContext (SignInContext { context: CONTEXT, request: SignData { key: KeyId([0xaa; 16]), mechanism: SignMechanism::AesCmac, prehashed: false, data: b"message" } }) => Signature (Signature { bytes: vec![1, 2, 3, 4] });
    VerifyInContext (VerifyInContext { context: CONTEXT, request: VerifyData { signer: Signer::Key(KeyId([0xaa; 16])), mechanism: SignMechanism::AesCmac, prehashed: false, data: b"message", signature: &[1, 2, 3, 4] } }) => Done (Done);
    GenerateDataKey (GenerateDataKey { context: CONTEXT, key: KeyId([0xaa; 16]), aad: b"header", length: 32, with_plaintext: true }) => DataKey (DataKey { ciphertext: Ciphertext { iv: vec![9; 12], bytes: vec![1, 2, 3, 4] }, plaintext: Some(secret()) });
    ReEncrypt (ReEncrypt { context: CONTEXT, from: DECRYPT, to: KeyId([0xab; 16]), mechanism: CipherMechanism::AesGcm { aad: b"other" } }) => Ciphertext (Ciphertext { iv: vec![9; 12], bytes: vec![1, 2, 3, 4] });
    RecordEvent (RecordEvent { context: CONTEXT, error: "AccessDeniedException" }) => Done (Done);
    RecordChange (RecordChange::new(RecordEvent { context: CONTEXT, error: "AccessDeniedException" })) => Done (Done);
    SetKeyState (SetKeyState { key: KeyId([0xaa; 16]), change: StateChange::ScheduleDeletion { after_secs: 86_400 }, seen: 7 }) => KeyVersions (versions(KeyState::PendingDeletion { at: UnixMillis(1_700_086_400_000) }).into());
    RotateAndKeep (RotateAndKeep { idempotency_key: IdempotencyKey([0xdd; 16]), key: KeyId([0xaa; 16]) }) => KeyInfo (key().into());
    ListKeyVersions (ListKeyVersions { key: KeySelector::Id(KeyId([0xaa; 16])) }) => KeyVersions (versions(KeyState::Disabled).into());
    AddKeyVersion (AddKeyVersion { idempotency_key: IdempotencyKey([0xdd; 16]), key: KeyId([0xaa; 16]), material: Some(PlainKey::Aes(secret())) }) => KeyInfo (key().into());
    DecryptWithSubkey (DecryptWithSubkey { context: CONTEXT, request: DECRYPT, info: b"info" }) => Plaintext (Plaintext { bytes: secret() });
    ReEncryptFromSubkey (ReEncryptFromSubkey { request: ReEncrypt { context: CONTEXT, from: DECRYPT, to: KeyId([0xab; 16]), mechanism: CipherMechanism::AesGcm { aad: b"other" } }, info: b"info" }) => Ciphertext (Ciphertext { iv: vec![9; 12], bytes: vec![1, 2, 3, 4] });
    RotateAndKeepUsable (RotateAndKeepUsable { idempotency_key: IdempotencyKey([0xdd; 16]), key: KeyId([0xaa; 16]) }) => KeyInfo (key().into());
    SelfTest (SelfTest) => SelfTestReport (self_test_report());
    ListOldKeys (ListOldKeys) => OldKeyList (OldKeyList { keys: vec![OldKey { role: OldKeyRole::Approver("ann".parse().unwrap()), algorithm: KeyAlgorithm::P256 }], more: false });
    ListMachines (ListMachines) => MachineList (machine_list());
    StoreHealth (StoreHealth) => StoreStatus (store_status());
    ForgetMachine (ForgetMachine { machine: 2 }) => Done (Done);
    ListClients (ListClients { after: Some(CertificateSha256([0xcc; 32])) }) => ClientPage (client_page());
    AdmitClient (AdmitClient {
        name: "web1".parse().unwrap(), certificate: CertificateSha256([0xcd; 32]),
        trust_anchor: CertificateSha256([0xce; 32]), user: "web".parse().unwrap(),
    }) => Done (Done);
    RemoveClient (RemoveClient { name: "web1".parse().unwrap() }) => Done (Done);
    RequireAdmission (RequireAdmission) => Done (Done);
    ConfirmClient (ConfirmClient) => Done (Done);
    ClusterCsrFor (ClusterCsrFor {
        request: ClusterCsr { names: vec![ClusterName::Dns("hsm.example".into())] }, algorithm: KeyAlgorithm::P384,
    }) => CertificationRequest (CertificationRequest { der: vec![0x30, 0x00] });
    AddClusterCertificate (AddClusterCertificate(SetClusterCertificate {
        chain: vec![vec![0x30, 0x00]], trust_anchor: vec![0x30, 0x00],
    })) => ClusterStatus (status(ClusterState::Active));
    BindDevice (BindDevice {
        user: "web".parse().unwrap(), device: Some(device()), usages: Attributes::TLS_BOUND,
    }) => Done (Done);
    AdoptDeviceKey (adoption()) => KeyInfo (Box::new(key()));
    ListDevices (ListDevices) => DeviceList (DeviceList { devices: vec![device_status()] });
    ListDeviceKeys (ListDeviceKeys::Page { after: None })
        => DeviceKeyPage (DeviceKeyPage { keys: vec![device_key()], next: None });
    ListDeviceBindings (ListDeviceBindings { after: None })
        => DeviceBindingPage (DeviceBindingPage { bindings: vec![device_binding()], next: None });
    CheckDeviceKey (CheckDeviceKey { key: KeyId([0xaa; 16]) }) => Done (Done);
    IdentifyUnseal (IdentifyUnseal)
        => UnsealIdentity (UnsealIdentity::new(UnsealMethod::Secret, [0xaa; 8]));
    InspectDevice (InspectDevice::new(device())) => DeviceInspection (DeviceInspection::default());
    DestroyDeviceKeys (DestroyDeviceKeys::new(device(), vec![PrunableKey::Generated(KeyId([0xaa; 16]))]))
        => DestroyedKeys (DestroyedKeys::new(vec![DestroyOutcome::Destroyed]));
    MoveDevice (MoveDevice::new(device(), "prod".into(), false)) => Done (Done);
    ListAnchors (ListAnchors { after: Some(0), limit: 512 }) => AnchorPage (AnchorPage { list: anchors(), more: false });
    GetMlDsaAuditKey (GetMlDsaAuditKey) => AuditPublicKey (AuditPublicKey { spki: vec![0x30, 0x00] });
    SignExtended (SignExtended { context: CONTEXT, key: KeyId([0xaa; 16]), algorithm: SignAlgorithm::RsaPss { hash: HashAlgorithm::Sha3_256, salt_len: 222 }, prehashed: false, data: b"message" }) => Signature (Signature { bytes: vec![1, 2, 3, 4] });
    VerifyExtended (VerifyExtended { context: CONTEXT, signer: Signer::Key(KeyId([0xaa; 16])), algorithm: SignAlgorithm::Hmac(HashAlgorithm::Sha3_512), prehashed: false, data: b"message", signature: &[1, 2, 3, 4] }) => Done (Done);
    UploadMessage (UploadMessage { length: 100_000, offset: 0, part: b"part" }) => Done (Done);
    SignUploaded (SignUploaded { key: KeyId([0xaa; 16]), algorithm: SignAlgorithm::Ed25519, sha256: [0xee; 32] }) => Signature (Signature { bytes: vec![1, 2, 3, 4] });
    VerifyUploaded (VerifyUploaded { key: KeyId([0xaa; 16]), algorithm: SignAlgorithm::AesCmac, sha256: [0xee; 32], signature: &[1, 2, 3, 4] }) => Done (Done);
    CreateKey (CreateKey { source: KeySource::Generate(GenerateKey { idempotency_key: IdempotencyKey([0xdd; 16]), algorithm: KeyAlgorithm::P256, template: template() }), options: key_options() }) => KeyDetails (key_details().into());
    ChangeKey (ChangeKey { off: Attributes::of(&[Attribute::Modifiable]), private: metadata(), ..ChangeKey::new(KeyId([0xaa; 16])) }) => KeyDetails (key_details().into());
    ListKeyDetails (ListKeyDetails(ListNamedKeys { which: KeyFilter::All, after: None, limit: 10 })) => KeyDetailsPage (KeyDetailsPage { keys: vec![key_details()], more: false, revision: 13, total: 1 });
    WrapKeyFor (WrapKeyFor { key: KeyId([0xaa; 16]), recipient: WrapRecipient::Rsa(&[0x30, 0x00], WrapMechanism::RsaAes(Hash::Sha256)) }) => WrappedKey (WrappedKey { bytes: vec![1, 2, 3, 4] });
    TrustPublicKey (TrustPublicKey { user: "web".parse().unwrap(), add: Some(SpkiSha256([0xee; 32])), remove: None }) => TrustedPublicKeys (TrustedPublicKeys { keys: vec![SpkiSha256([0xee; 32])] });
    AgreeSecret (AgreeSecret { key: KeyId([0xaa; 16]), mechanism: DeriveMechanism::Ecdh { peer: &[4, 1, 2] }, length: 32 }) => Plaintext (Plaintext { bytes: secret() });
    ListPublicObjects (ListPublicObjects { user: "web".parse().unwrap(), of_key_pairs: false, id: Some(given_id()), label: None, after: None }) => PublicObjectPage (PublicObjectPage { keys: Vec::new(), objects: vec![object()], next: None });
    ChangePublicReaders (ChangePublicReaders { add: readers(None), remove: PublicReaders::default() }) => PublicReaders (readers(Some(0)));
    DecryptOaep (DecryptOaep { key: KeyId([0xaa; 16]), oaep: Oaep::new(HashAlgorithm::Sha256, HashAlgorithm::Sha1, b"label"), data: &[1, 2, 3, 4] }) => Plaintext (Plaintext { bytes: secret() });
    AgreeExtended (AgreeExtended { key: KeyId([0xaa; 16]), mechanism: DeriveAlgorithm::EcdhRightmost { peer: &[4, 1, 2] }, length: 16 }) => Plaintext (Plaintext { bytes: secret() });
    SetUnwrapFamily (SetUnwrapFamily::new(KeyId([0xaa; 16]), UnwrapFamily::RsaAes)) => KeyInfo (key().into());
    ListUnwrapFamilies (ListUnwrapFamilies::new(KeySelector::Id(KeyId([0xaa; 16])))) => UnwrapFamilies (unwrap_families());
    SignAcme (acme_order()) => Signature (Signature { bytes: vec![1, 2, 3, 4] });
    Encapsulate (Encapsulate { context: CONTEXT, recipient: KemRecipient::Key(KeyId([0xaa; 16])) }) => Encapsulation (Encapsulation { ciphertext: vec![1, 2, 3, 4], secret: secret() });
    Decapsulate (Decapsulate { context: CONTEXT, key: KeyId([0xaa; 16]), ciphertext: &[1, 2, 3, 4] }) => Plaintext (Plaintext { bytes: secret() });
    RenewCertificate (RenewCertificate { certificate: vec![1, 2, 3, 4] }) => LatestCertificate (LatestCertificate { der: vec![5, 6, 7, 8] });
}

const CONTEXT: AuditContext<'_> = AuditContext {
    service: "kms",
    action: "Decrypt",
    principal: "app",
    request_id: "17",
    parameters: "{}",
};

const DECRYPT: Decrypt<'_> = Decrypt {
    key: KeyId([0xaa; 16]),
    mechanism: CipherMechanism::AesGcm { aad: b"header" },
    iv: &[9; 12],
    data: &[1, 2, 3, 4],
};

fn versions(state: KeyState) -> KeyVersions {
    KeyVersions { current: key(), state, revision: 7, versions: vec![KeyVersion::from(&key())] }
}

fn anchors() -> AuditAnchorList {
    let anchor = AuditAnchor {
        replica: 1,
        boot: 2,
        at_micros: 1_700_000_000_000_000,
        sequence: 300,
        head: [0xaa; 32],
        signature: vec![0xab; 64],
    };
    AuditAnchorList {
        cluster: ClusterId([0xcc; 16]),
        public_key: [0xee; 32],
        anchors: vec![anchor],
    }
}

fn backup() -> BackupInfo {
    BackupInfo {
        name: "backup.age".into(),
        size: 4096,
        content: Box::new(BackupContent {
            cluster: ClusterId([0xcc; 16]),
            revision: 12,
            made_at: UnixMillis(1_700_000_000_000),
            engine: "0.1.0".into(),
            records: 605,
            users: 2,
            keys: 300,
        }),
        recipients: vec!["0011223344556677".into()],
        payload_sha256: "ee".repeat(32),
    }
}

fn given_id() -> GivenId {
    vec![0x01, 0x02].try_into().unwrap()
}

fn given_names() -> GivenNames {
    GivenNames { id: Some(given_id()), label: Some("Web server".to_owned().try_into().unwrap()) }
}

fn metadata() -> KeyMetadata {
    let mut metadata = KeyMetadata { names: given_names(), ..KeyMetadata::default() };
    metadata.set(0x101, &[0x30, 0x00]);
    metadata
}

fn key_options() -> KeyOptions {
    let mut options = KeyOptions { private: metadata(), ..KeyOptions::default() };
    options.restrictions.mechanisms = vec!["ecdsa".into()];
    options.expected.key_type = Some(KeyType::Ec);
    options
}

fn key_details() -> KeyDetails {
    let key = NamedKey { info: key(), names: given_names(), spki: vec![0x30, 0x00] };
    KeyDetails {
        attributes: metadata().attributes,
        usage: vec![UsageOption::ReadableSecrets],
        ..key.into()
    }
}

fn readers(machine: Option<u16>) -> PublicReaders {
    PublicReaders { readers: vec![PublicReader::Uid { machine, uid: 1000 }] }
}

fn certificate() -> ObjectContent {
    ObjectContent {
        class: ObjectClass::Certificate,
        id: given_id(),
        label: "Web server".to_owned().try_into().unwrap(),
        value: vec![0x30, 0x00],
        attributes: vec![ObjectAttribute { code: 0x101, value: vec![0x30, 0x00] }],
    }
}

fn object() -> ObjectInfo {
    ObjectInfo {
        id: ObjectId([0xac; 16]),
        owner: UserId([0xbb; 16]),
        version: 12,
        created_at: UnixMillis(1_700_000_000_000),
        content: certificate(),
    }
}

fn secret() -> Secret {
    Secret::new(b"correct horse".to_vec())
}

fn token() -> SessionToken {
    SessionToken(Secret::new(vec![0xab; 4]))
}

fn refusal() -> Refusal {
    Refusal::new(RefusalCode::NotFound, "no such key")
}

fn certificate_verify() -> Vec<u8> {
    [&[b' '; 64][..], b"TLS 1.3, server CertificateVerify\0", &[0x55; 32]].concat()
}

fn hello_reply() -> HelloReply {
    HelloReply {
        version: 1,
        cluster: Some(ClusterId([0xcc; 16])),
        state: ClusterState::Active,
        replica: 1,
        limits: Limits { max_frame: 131_072, max_in_flight: 256 },
    }
}

fn status(state: ClusterState) -> ClusterStatus {
    ClusterStatus {
        cluster: Some(ClusterId([0xcc; 16])),
        state,
        replica: 1,
        pid: 4242,
        version: "0.1.0".into(),
        started_at: UnixMillis(1_700_000_000_000),
        revision: 12,
        users: 2,
        keys: 300,
        failed_self_test: None,
        restored: Some(Box::new(RestoredFrom {
            revision: 9,
            made_at: UnixMillis(1_690_000_000_000),
            restored_at: UnixMillis(1_700_000_000_000),
        })),
        backups: Some(Box::new(BackupHealth {
            made_at: Some(UnixMillis(1_690_000_000_000)),
            name: "backup.age".into(),
            failures: 1,
            failure: "no space".into(),
        })),
        unseal: Some(Box::new(UnsealStatus {
            method: UnsealMethod::Custodians { needed: 2, of: 3 },
            shares_given: 1,
            generation: Some(2),
            resealing: Some(Resealing { done: 100, total: 300 }),
        })),
        zone: Some("zone-a".parse().unwrap()),
        connections: 3,
        sessions: 2,
        certificate: Some(Box::new(ClusterCertificateStatus {
            subject: "CN=hsm".into(),
            not_after: UnixMillis(1_800_000_000_000),
            sha256: [0xc1; 32],
            trust_anchor_sha256: [0xc2; 32],
        })),
    }
}

fn monitoring_report() -> MonitoringReport {
    let warnings = vec!["no space".to_owned()];
    MonitoringReport { warnings, backup_interval_secs: Some(60), ..MonitoringReport::default() }
}

fn acme_order() -> SignAcme {
    let [url, nonce, account] =
        ["https://ca.test/order", "bm9uY2U", "https://ca.test/1"].map(|text| text.parse().unwrap());
    let names = vec!["example.org".parse().unwrap()];
    let order = AcmePayload::NewOrder { names, profile: None, replaces: None };
    SignAcme::new(KeyId([0xaa; 16]), url, Some(nonce), Some(account), order)
}

fn unwrap_families() -> UnwrapFamilies {
    UnwrapFamilies { families: vec![UnwrapFamily::RsaAes], ..UnwrapFamilies::default() }
}

fn store_status() -> StoreStatus {
    let problem = Some("etcd is full".to_owned());
    StoreStatus { signs_for_secs: Some(3540), problem, ..StoreStatus::default() }
}

fn client_page() -> ClientPage {
    let client = ClientInfo {
        name: "web1".parse().unwrap(),
        certificate: CertificateSha256([0xcd; 32]),
        trust_anchor: CertificateSha256([0xce; 32]),
        user: Some("web".parse().unwrap()),
        is_removed: false,
        is_replaced: false,
    };
    let trust_anchor = vec![0x30, 0x00];
    ClientPage {
        trust_anchor,
        previous_anchor: Vec::new(),
        enforced_by: Some(vec![0, 1]),
        clients: vec![client],
        more: false,
    }
}

fn machine_list() -> MachineList {
    MachineList {
        own: 0,
        revision: 301,
        contact: Contact::CutOff { since_secs: 60, signs_for_secs: 3540 },
        machines: vec![MachineStatus {
            machine: 1,
            name: "hsm-b".into(),
            zone: Some("room-2".parse().unwrap()),
            addresses: vec!["tcp://192.0.2.7:2223".into()],
            applied: 300,
            engines: 2,
            clock_ahead_millis: -12,
            silent_secs: 0,
            stale_for_secs: 3600,
        }],
    }
}

fn self_test_report() -> SelfTestReport {
    SelfTestReport {
        ran_at: UnixMillis(1_700_000_000_000),
        library: "AWS-LC 5.1.0".into(),
        fips: false,
        failed: None,
        tests: vec![SelfTestOutcome {
            name: "SHA-256".into(),
            source: "FIPS 180-4".into(),
            passed: true,
        }],
    }
}

fn grant() -> SessionGrant {
    SessionGrant {
        user: UserId([0xbb; 16]),
        role: Role::CryptoUser,
        token: token(),
        expires_at: UnixMillis(1_700_000_000_000),
        lifetime_secs: 43_200,
    }
}

fn session() -> SessionInfo {
    SessionInfo {
        handle: SessionHandle([0xab; 16]),
        user: "web".parse().unwrap(),
        role: Role::CryptoUser,
        issued_at: UnixMillis(1_700_000_000_000),
        expires_at: UnixMillis(1_700_043_200_000),
        last_used_at: UnixMillis(1_700_000_600_000),
        current: false,
        connections: 4,
        peers: vec![SessionPeer::Process { uid: 990, gid: 990, pid: 4242 }],
    }
}

fn user() -> UserInfo {
    UserInfo {
        id: UserId([0xbb; 16]),
        name: "web".parse().unwrap(),
        role: Role::CryptoUser,
        locked: false,
        password: true,
        peer_uid: Some(990),
        second_factor: None,
        approval_key: Some(SpkiSha256([0xee; 32])),
        created_at: UnixMillis(1_700_000_000_000),
    }
}

fn device() -> DeviceName {
    "main".parse().unwrap()
}

fn adoption() -> AdoptDeviceKey {
    AdoptDeviceKey {
        device: device(),
        uri: "pkcs11:object=www;id=%01".parse().unwrap(),
        owner: "web".parse().unwrap(),
        label: "tls/www".parse().unwrap(),
        usage: Attribute::TlsServer,
        spki: vec![0x30, 0x00],
    }
}

fn device_status() -> DeviceStatus {
    DeviceStatus {
        name: device(),
        description: "SoftHSM v2".into(),
        problem: None,
        warnings: Vec::new(),
        is_machine_bound: false,
        sessions: 8,
        queue: 1,
        signatures: 1000,
        refused: 2,
        wrong_signatures: 0,
        restarts: 3,
        latency_us: 5000,
    }
}

fn device_key() -> DeviceKeyInfo {
    DeviceKeyInfo {
        id: KeyId([0xaa; 16]),
        owner: UserId([0xbb; 16]),
        label: Some("tls/www".parse().unwrap()),
        usages: Attributes::TLS_SERVER,
        device: device(),
        object_id: vec![1],
        object_label: "www".into(),
        is_generated: false,
        extractable: Some(false),
        is_prunable: false,
        created_at: UnixMillis(1_700_000_000_000),
    }
}

fn device_binding() -> DeviceBindingInfo {
    let user = "web".parse().unwrap();
    DeviceBindingInfo { user, device: device(), usages: Attributes::TLS_BOUND }
}

fn template() -> KeyTemplate {
    KeyTemplate::new("tls/www".parse().unwrap(), Attributes::TLS_SERVER)
}

fn quorum_token() -> QuorumToken {
    QuorumToken {
        id: QuorumTokenId([0xab; 16]),
        service: QuorumService::User,
        proposer: "root".parse().unwrap(),
        text: "hsm quorum approval v1\n".into(),
        needed: 2,
        approvers: vec!["alice".parse().unwrap()],
        expires_at: UnixMillis(1_700_000_000_000),
    }
}

fn quorum_rules() -> QuorumRules {
    QuorumRules {
        user: 2,
        cluster: 1,
        quorum: 2,
        timeout_secs: 600,
        self_approval: false,
        approvers: 3,
    }
}

fn key() -> KeyInfo {
    KeyInfo {
        id: KeyId([0xaa; 16]),
        owner: UserId([0xbb; 16]),
        label: "tls/www".parse().unwrap(),
        algorithm: KeyAlgorithm::P256,
        attributes: Attributes::DEFAULT.with(Attributes::TLS_SERVER).set(Attribute::Local, true),
        spki_sha256: Some(SpkiSha256([0xee; 32])),
        check_value: [1, 2, 3],
        quorum_management: 0,
        quorum_usage: 0,
        wrap_template: None,
        unwrap_template: None,
        predecessor: None,
        retired_until: None,
        created_at: UnixMillis(1_700_000_000_000),
    }
}

/// Formats frames as in the document: by opcode, each with its request, its reply and, for one
/// operation, a refusal.
fn format_samples(frames: &Frames) -> String {
    let mut page = String::new();
    for (opcode, name) in Request::TABLE {
        writeln!(page, "\n## {opcode:#04x} {name}").unwrap();
        for kind in ["request", "reply", "refusal"] {
            let name = format!("{name} {kind}");
            let Some(frame) = frames.get(&name) else { continue };
            writeln!(page, "\n```hex {name}").unwrap();
            for line in frame.chunks(32) {
                let words: Vec<_> = line.chunks(4).map(|word| HEXLOWER.encode(word)).collect();
                writeln!(page, "{}", words.join(" ")).unwrap();
            }
            page.push_str("```\n");
        }
    }
    page
}

#[test]
fn the_document_matches_the_samples() {
    let page = expect_test::expect_file!["../../../../docs/internals/wire-samples.md"];
    let text = page.data();
    let introduction = text.split_inclusive('\n').take_while(|line| !line.starts_with("## "));
    let introduction: String = introduction.collect();
    page.assert_eq(&format!("{}\n{}", introduction.trim_end(), format_samples(&samples())));
}

/// The client wipes its buffers after operations that are marked.
#[test]
fn every_operation_with_a_secret_is_marked_in_the_table() {
    let secret_flags = secret_flags();
    let unmarked: Vec<_> = secret_flags
        .iter()
        .filter(|(_, has_secret, marked)| *has_secret && !marked)
        .map(|(name, ..)| name)
        .collect();
    assert!(
        unmarked.is_empty(),
        "{unmarked:?} hold a secret: mark them in the table of operations"
    );
    assert_eq!(
        secret_flags.iter().filter(|(_, has_secret, _)| *has_secret).count(),
        30,
        "samples lost their secrets"
    );
}

#[test]
fn every_documented_frame_decodes_and_encodes_to_the_same_bytes() {
    for (name, bytes) in documented() {
        let (operation, kind) = name.split_once(' ').unwrap();
        match kind {
            "request" => assert_eq!(reencode_request(&bytes), (operation, bytes)),
            "reply" => assert_eq!(reencode_reply(operation, &bytes), bytes, "{name}"),
            "refusal" => {
                let error = decode_reply::<DeleteKey>(body(&bytes)).unwrap_err();
                assert_eq!(error, ReplyError::Refused(refusal()));
            }
            other => panic!("a frame is a request, a reply or a refusal, not a {other}"),
        }
    }
}

#[test]
fn every_operation_and_every_refusal_code_is_documented() {
    for (opcode, name) in Request::TABLE {
        let heading = format!("### {opcode:#04x} {name} (");
        assert!(PROTOCOL.contains(&heading), "no heading {heading}");
    }
    for code in RefusalCode::ALL {
        let blame = match code.blame() {
            Blame::Request => "request",
            Blame::Credentials => "credentials",
            Blame::Content => "content",
            Blame::Engine => "engine",
        };
        let retry = if code.is_retryable() { "yes" } else { "no" };
        let row = format!("| {} | {code:?} | {blame} | {retry} | ", code.code());
        assert!(PROTOCOL.contains(&row), "no row {row}");
    }
}

/// Audit log readers decide by the opcode, and engines by the decoded request.
#[test]
fn opcode_determines_whether_a_request_has_a_context() {
    for (name, bytes) in samples().iter().filter(|(name, _)| name.ends_with(" request")) {
        let request = Request::decode(body(bytes)).unwrap();
        assert_eq!(
            AuditContext::applies_to_opcode(request.opcode()),
            request.context().is_some(),
            "{name}"
        );
    }
}
