//! Per-key quorums: which operations need approvals, whose approvals count, and that enough
//! approvers always remain.

use keycore_wire::{
    ACME_MECHANISM, AcmePayload, AgreeExtended, AgreeSecret, Attribute, AttributeChange,
    Attributes, AuditContext, ChangeKey, CipherMechanism, CreateKey, Decrypt, DecryptInContext,
    DecryptOaep, DecryptWithSubkey, DeleteKey, DeriveAlgorithm, DeriveExtended, DeriveKey,
    DeriveMechanism, Encrypt, EncryptInContext, GenerateKey, GivenNames, Hash, HashAlgorithm,
    IdempotencyKey, ImportKey, KeyAlgorithm, KeyDetails, KeyForm, KeyId, KeyInfo, KeyOptions,
    KeyPurpose, KeySource, KeyTemplate, ListShares, Logout, MAX_OBJECT, Oaep, Operation, PlainKey,
    QuorumApprove, QuorumDelete, QuorumList, QuorumService, QuorumSetPolicy, QuorumSetValue,
    QuorumToken, ReEncrypt, ReEncryptFromSubkey, Refusal, RefusalCode, Role, RotateAndKeepUsable,
    RotateKey, Secret, SetAttribute, SetGivenNames, SetUnwrapFamily, ShareKey, Sign, SignAlgorithm,
    SignData, SignExtended, SignInContext, SignMechanism, SignUploaded, SignatureScheme, Signer,
    StateChange, TlsSign, TlsSignTimed, UnshareKey, UnwrapExtended, UnwrapFamily, UnwrapKey,
    UploadMessage, UsageOption, UserDelete, UserRemoveKey, VerifyData, VerifyInContext,
    WrapAlgorithm, WrapKey, WrapKeyFor, WrapMechanism, WrapRecipient, encode_request,
};

use crate::harness::{Client, Replica, World, generate, handshake, name, random_key};
use crate::in_context::data_key;
use crate::key_states::set;
use crate::key_versions::{GCM, aes, decrypt, encrypt, rotate_and_keep};
use crate::migration::add_version;
use crate::ml_kem;
use crate::quorum::{PersonalKey, propose, register};

const QUORUM_DOCS: &str = include_str!("../../../../docs/permissions.md");
const REQUIRED: RefusalCode = RefusalCode::QuorumRequired;

/// A cluster whose crypto users web, ann and ben share keys; ann and ben have registered keys.
struct Fixture {
    world: World,
    replica: Replica,
    ann: PersonalKey,
    ben: PersonalKey,
}

impl Fixture {
    fn new() -> Self {
        let (world, replica) = World::active();
        let ann = PersonalKey::p256();
        let ben = PersonalKey::p256();
        let mut root = replica.client_of("root");
        for (user, key) in [("ann", &ann), ("ben", &ben)] {
            root.create_user(user, Role::CryptoUser).unwrap();
            register(&mut replica.client_of(user), user, KeyPurpose::Approval, key).unwrap();
        }
        Self { world, replica, ann, ben }
    }

    fn key_of(&self, approver: &str) -> &PersonalKey {
        if approver == "ann" { &self.ann } else { &self.ben }
    }

    fn approve(
        &self,
        client: &mut Client,
        approver: &str,
        token: &QuorumToken,
    ) -> Result<QuorumToken, Refusal> {
        let signature = self.key_of(approver).sign(&token.text);
        client.call(&QuorumApprove { token: token.id, approver: name(approver), signature })
    }

    /// Proposes an operation and has ann and ben approve it.
    fn get_approval<T: Operation>(&self, client: &mut Client, operation: &T) -> QuorumToken {
        let token = propose(client, operation).unwrap();
        self.approve(&mut self.replica.client_of("ann"), "ann", &token).unwrap();
        self.approve(&mut self.replica.client_of("ben"), "ben", &token).unwrap()
    }
}

fn shared_key_request(
    algorithm: KeyAlgorithm,
    usage: Attributes,
    label: &str,
    management: u8,
    usage_threshold: u8,
) -> GenerateKey {
    let mut request = generate(algorithm, usage, label);
    request.template.share_with = vec![name("ann"), name("ben")];
    (request.template.quorum_management, request.template.quorum_usage) =
        (management, usage_threshold);
    request
}

fn plain_key(byte: u8) -> PlainKey {
    PlainKey::Aes(Secret::new(vec![byte; 32]))
}

fn sign(key: KeyId, data: &[u8]) -> SignData<'_> {
    let mechanism = SignMechanism::Hmac(Hash::Sha256);
    SignData { key, mechanism, prehashed: false, data }
}

pub(crate) fn body<T: Operation>(operation: &T) -> Vec<u8> {
    let mut body = Vec::new();
    encode_request(operation, &mut body).unwrap();
    body
}

/// Returns the table in docs/permissions.md: each key operation and its quorums.
fn documented() -> Vec<(String, &'static [QuorumService])> {
    let (_, table) = QUORUM_DOCS.split_once("| quorum | operations |\n|---|---|\n").unwrap();
    table
        .lines()
        .map_while(|line| line.strip_prefix("| ")?.strip_suffix(" |")?.split_once(" | "))
        .flat_map(|(value, operations)| {
            let value: &[_] = match value {
                "management" => &[QuorumService::KeyManagement],
                "usage" => &[QuorumService::KeyUsage],
                "the higher one" => &[QuorumService::KeyManagement, QuorumService::KeyUsage],
                "none" => &[],
                other => panic!("{other:?} is not a quorum"),
            };
            operations.split(", ").map(move |operation| (operation.to_owned(), value))
        })
        .collect()
}

/// Keys of `web` for each kind of operation, all with the same quorum thresholds.
struct Keys {
    secret: KeyInfo,
    pair: KeyInfo,
    tls: KeyInfo,
    cipher: KeyInfo,
    base: KeyInfo,
    wrapping: KeyInfo,
    rsa_wrapping: KeyInfo,
    without_quorum: KeyInfo,
    extractable_without_quorum: KeyInfo,
    imported: KeyInfo,
    agreement: KeyDetails,
    kem: KeyId,
    account: KeyDetails,
}

impl Keys {
    fn new(web: &mut Client, management: u8, usage_threshold: u8) -> Self {
        let mut request = shared_key_request(
            KeyAlgorithm::P256,
            Attributes::DERIVE,
            "agreement",
            management,
            usage_threshold,
        );
        request.template.share_with.push(name("dan"));
        let options =
            KeyOptions { usage: vec![UsageOption::ReadableSecrets], ..KeyOptions::default() };
        let agreement =
            web.call(&CreateKey { source: KeySource::Generate(request), options }).unwrap();
        let algorithm = KeyAlgorithm::MlKem768;
        let request =
            shared_key_request(algorithm, Attributes::ENCRYPT, "kem", management, usage_threshold);
        let kem = web.call(&ml_kem::readable(KeySource::Generate(request))).unwrap().key.info.id;
        let request = shared_key_request(
            KeyAlgorithm::P256,
            Attributes::SIGN,
            "account",
            management,
            usage_threshold,
        );
        let mut options = KeyOptions::default();
        options.restrictions.mechanisms.push(ACME_MECHANISM.to_owned());
        let account =
            web.call(&CreateKey { source: KeySource::Generate(request), options }).unwrap();
        let GenerateKey { idempotency_key, template, .. } = shared_key_request(
            KeyAlgorithm::Aes256,
            Attributes::SIGN,
            "imported",
            management,
            usage_threshold,
        );
        let imported =
            web.call(&ImportKey { idempotency_key, template, key: plain_key(1) }).unwrap();
        let mut generate_shared = |algorithm, usage: Attributes, label| {
            let mut request =
                shared_key_request(algorithm, usage, label, management, usage_threshold);
            request.template.share_with.push(name("dan"));
            web.call(&request).unwrap()
        };
        let extractable = Attributes::SIGN.with(Attributes::of(&[Attribute::Extractable]));
        Self {
            secret: generate_shared(KeyAlgorithm::GenericSecret(32), extractable, "secret"),
            pair: generate_shared(KeyAlgorithm::P256, Attributes::SIGN, "pair"),
            tls: generate_shared(KeyAlgorithm::P256, Attributes::TLS_SERVER, "tls"),
            cipher: generate_shared(KeyAlgorithm::Aes256, Attributes::ENCRYPT, "cipher"),
            base: generate_shared(KeyAlgorithm::GenericSecret(32), Attributes::DERIVE, "base"),
            wrapping: generate_shared(KeyAlgorithm::Aes256, Attributes::WRAP, "wrapping"),
            rsa_wrapping: generate_shared(KeyAlgorithm::Rsa2048, Attributes::WRAP, "rsa"),
            without_quorum: web.generate(KeyAlgorithm::Aes256, Attributes::WRAP, "free"),
            extractable_without_quorum: web.generate(KeyAlgorithm::Aes256, extractable, "copied"),
            imported,
            agreement,
            kem,
            account,
        }
    }

    /// Returns a request for a row of the table.
    fn request(&self, row: &str) -> Vec<u8> {
        let scheme = SignatureScheme::EcdsaP256Sha256;
        let gcm = CipherMechanism::AesGcm { aad: b"" };
        let template = |label: &str| KeyTemplate::new(label.parse().unwrap(), Attributes::SIGN);
        let message = handshake();
        match row {
            "SetAttribute" => {
                let change = AttributeChange::Label("other".parse().unwrap());
                body(&SetAttribute { key: self.secret.id, change })
            }
            "SetGivenNames" => {
                let names =
                    GivenNames { id: Some(vec![1].try_into().unwrap()), ..GivenNames::default() };
                body(&SetGivenNames { key: self.secret.id, names })
            }
            "ShareKey" => body(&ShareKey { key: self.secret.id, with: name("eve") }),
            // `dan` has no approval key, so the number of approvers stays the same.
            "UnshareKey" => body(&UnshareKey { key: self.secret.id, with: name("dan") }),
            "RotateKey" => body(&RotateKey {
                idempotency_key: random_key(),
                key: self.pair.id,
                grace_secs: 60,
            }),
            "DeleteKey" => body(&DeleteKey { key: self.pair.id }),
            "WrapKey (of the key that is wrapped)" => body(&WrapKey {
                wrapping: self.without_quorum.id,
                key: self.secret.id,
                mechanism: WrapMechanism::AesKwp,
            }),
            "WrapKey (of the key that wraps)" => body(&WrapKey {
                wrapping: self.wrapping.id,
                key: self.extractable_without_quorum.id,
                mechanism: WrapMechanism::AesKwp,
            }),
            "UnwrapKey" => body(&UnwrapKey {
                idempotency_key: random_key(),
                unwrapping: self.wrapping.id,
                mechanism: WrapMechanism::AesKwp,
                form: KeyForm::GenericSecret,
                wrapped: &[7; 24],
                template: template("unwrapped"),
            }),
            "Sign" => body(&Sign { key: self.pair.id, scheme, message: b"message" }),
            "SignData" => body(&sign(self.secret.id, b"message")),
            "TlsSignTimed" => {
                let key = self.tls.spki_sha256.unwrap();
                let site = "";
                body(&TlsSignTimed(TlsSign { key, scheme, site, message: &message }))
            }
            "TlsSign" => {
                let key = self.tls.spki_sha256.unwrap();
                body(&TlsSign { key, scheme, site: "example.org", message: &message })
            }
            "Encrypt" => {
                body(&Encrypt { key: self.cipher.id, mechanism: gcm, iv: b"", data: b"data" })
            }
            "Decrypt" => {
                body(&Decrypt { key: self.cipher.id, mechanism: gcm, iv: &[0; 12], data: &[0; 32] })
            }
            "DeriveKey" => body(&DeriveKey {
                idempotency_key: random_key(),
                key: self.base.id,
                mechanism: DeriveMechanism::CounterKdf {
                    hash: Hash::Sha256,
                    fixed_input: b"context",
                },
                algorithm: KeyAlgorithm::GenericSecret(32),
                template: template("derived"),
            }),
            "VerifyData" => body(&VerifyData {
                signer: Signer::Key(self.secret.id),
                mechanism: SignMechanism::Hmac(Hash::Sha256),
                prehashed: false,
                data: b"message",
                signature: &[0; 32],
            }),
            "SignAcme" => body(&crate::acme::request(self.account.key.info.id, AcmePayload::Read)),
            "ListShares" => body(&ListShares { key: self.secret.id }),
            other => self.gateway_request(other),
        }
    }

    fn gateway_request(&self, row: &str) -> Vec<u8> {
        let context = AuditContext::default();
        let key = self.cipher.id;
        let from = Decrypt { key, mechanism: GCM, iv: &[0; 12], data: &[0; 32] };
        match row {
            "RotateAndKeep" => body(&rotate_and_keep(self.base.id)),
            "RotateAndKeepUsable" => {
                body(&RotateAndKeepUsable { idempotency_key: random_key(), key: self.base.id })
            }
            "AddKeyVersion (generated)" => body(&add_version(self.base.id, None)),
            "AddKeyVersion (imported)" => body(&add_version(self.imported.id, Some(plain_key(2)))),
            "DecryptWithSubkey" => body(&DecryptWithSubkey { context, request: from, info: b"" }),
            "ReEncryptFromSubkey (of both keys)" => {
                let request = ReEncrypt { context, from, to: key, mechanism: GCM };
                body(&ReEncryptFromSubkey { request, info: b"" })
            }
            "SetKeyState" => body(&set(self.tls.id, StateChange::Disable)),
            "SignInContext" => body(&SignInContext { context, request: sign(self.secret.id, b"") }),
            "EncryptInContext" => body(&EncryptInContext { context, request: encrypt(key) }),
            "DecryptInContext" => body(&DecryptInContext { context, request: from }),
            "GenerateDataKey" => body(&data_key(key, 32, true)),
            "ReEncrypt (of both keys)" => {
                body(&ReEncrypt { context, from, to: key, mechanism: GCM })
            }
            "VerifyInContext" => {
                let SignData { key, mechanism, prehashed, data } = sign(self.secret.id, b"");
                let signer = Signer::Key(key);
                let signature = &[0; 32];
                let request = VerifyData { signer, mechanism, prehashed, data, signature };
                body(&VerifyInContext { context, request })
            }
            other => self.pkcs11_request(other),
        }
    }

    fn pkcs11_request(&self, row: &str) -> Vec<u8> {
        let key = self.secret.id;
        let algorithm = SignAlgorithm::Hmac(HashAlgorithm::Sha3_256);
        let wrap = |key, wrapping| {
            body(&WrapKeyFor { key, recipient: WrapRecipient::AesPadded(wrapping) })
        };
        let create = |source| body(&CreateKey { source, options: KeyOptions::default() });
        let template = KeyTemplate::new("created".parse().unwrap(), Attributes::SIGN);
        let idempotency_key = random_key();
        match row {
            "SignExtended" => body(&SignExtended {
                context: AuditContext::default(),
                key,
                algorithm,
                prehashed: false,
                data: b"x",
            }),
            "SignUploaded" => body(&SignUploaded { key, algorithm, sha256: [0; 32] }),
            "AgreeSecret" => {
                let mechanism = DeriveMechanism::Ecdh { peer: &self.agreement.key.spki };
                body(&AgreeSecret { key: self.agreement.key.info.id, mechanism, length: 32 })
            }
            "AgreeExtended" => {
                let mechanism = DeriveAlgorithm::EcdhRightmost { peer: &self.agreement.key.spki };
                body(&AgreeExtended { key: self.agreement.key.info.id, mechanism, length: 16 })
            }
            "Encapsulate" => body(&ml_kem::encapsulate(self.kem)),
            "Decapsulate" => body(&ml_kem::decapsulate(self.kem, &[0; 1088])),
            "DecryptOaep" => {
                let oaep = Oaep::new(HashAlgorithm::Sha256, HashAlgorithm::Sha1, b"");
                body(&DecryptOaep { key: self.cipher.id, oaep, data: &[0; 32] })
            }
            "SetUnwrapFamily" => {
                body(&SetUnwrapFamily::new(self.rsa_wrapping.id, UnwrapFamily::RsaAes))
            }
            "ChangeKey" => {
                let mut change = ChangeKey::new(key);
                change.private.set(0x101, b"subject");
                body(&change)
            }
            "WrapKeyFor (of the key that is wrapped)" => wrap(key, self.without_quorum.id),
            "WrapKeyFor (of the key that wraps)" => {
                wrap(self.extractable_without_quorum.id, self.wrapping.id)
            }
            "CreateKey (of the key that unwraps)" => create(KeySource::Unwrap(UnwrapKey {
                idempotency_key,
                unwrapping: self.wrapping.id,
                mechanism: WrapMechanism::AesKwp,
                form: KeyForm::GenericSecret,
                wrapped: &[7; 24],
                template,
            })),
            "CreateKey (of the key that derives)" => create(KeySource::Derive(DeriveKey {
                idempotency_key,
                key: self.base.id,
                mechanism: DeriveMechanism::CounterKdf {
                    hash: Hash::Sha256,
                    fixed_input: b"other",
                },
                algorithm: KeyAlgorithm::GenericSecret(32),
                template,
            })),
            other => panic!("{other} is not a key operation"),
        }
    }
}

fn needs_approval(client: &mut Client, request: &[u8]) -> bool {
    matches!(client.send(request).body[..], [1, code, ..] if code == REQUIRED.code())
}

#[test]
fn key_operations_need_approvals_as_documented() {
    let documented = documented();
    for (management, usage_threshold, enabled_service) in [
        (2, 0, Some(QuorumService::KeyManagement)),
        (0, 2, Some(QuorumService::KeyUsage)),
        (1, 1, None),
    ] {
        let fixture = Fixture::new();
        for user in ["eve", "dan"] {
            fixture.replica.client_of("root").create_user(user, Role::CryptoUser).unwrap();
        }
        let mut web = fixture.replica.client_of("web");
        let keys = Keys::new(&mut web, management, usage_threshold);
        // Operations that need no approval may delete a key, so those that need approvals come
        // first.
        let is_guarded = |services: &[_]| enabled_service.is_some_and(|it| services.contains(&it));
        let (guarded, unguarded): (Vec<_>, Vec<_>) =
            documented.iter().partition(|(_, services)| is_guarded(services));
        for (row, services) in guarded.into_iter().chain(unguarded) {
            let required = needs_approval(&mut web, &keys.request(row));
            assert_eq!(
                required,
                is_guarded(services),
                "{row} with {management} and {usage_threshold}"
            );
        }
    }
    assert_eq!(documented.len(), 45);
}

#[test]
fn an_approval_covers_the_parameters_of_a_wrap_or_derivation() {
    let fixture = Fixture::new();
    fixture.replica.client_of("root").create_user("dan", Role::CryptoUser).unwrap();
    let mut web = fixture.replica.client_of("web");
    let keys = Keys::new(&mut web, 2, 2);
    let gcm = |aad| WrapAlgorithm::AesGcm { aad, nonce_len: 12, tag_len: 12 };
    let template = |label: &str| KeyTemplate::new(label.parse().unwrap(), Attributes::SIGN);
    let create = |source| CreateKey { source, options: KeyOptions::default() };

    let wrap = |aad| WrapKeyFor {
        key: keys.secret.id,
        recipient: WrapRecipient::KeyExtended(keys.wrapping.id, gcm(aad)),
    };
    fixture.get_approval(&mut web, &wrap(b"approved"));
    assert_eq!(web.refused(&wrap(b"another!")), REQUIRED);
    let wrapped = web.call(&wrap(b"approved")).unwrap().bytes;

    let unwrap = |aad| {
        create(KeySource::UnwrapExtended(UnwrapExtended {
            idempotency_key: random_key(),
            unwrapping: keys.wrapping.id,
            mechanism: gcm(aad),
            form: KeyForm::GenericSecret,
            wrapped: &wrapped,
            template: template("unwrapped"),
        }))
    };
    fixture.get_approval(&mut web, &unwrap(b"approved"));
    assert_eq!(web.refused(&unwrap(b"another!")), REQUIRED);
    web.call(&unwrap(b"approved")).unwrap();

    let derive = |little_endian| {
        let prf = SignAlgorithm::Hmac(HashAlgorithm::Sha256);
        create(KeySource::DeriveExtended(DeriveExtended {
            idempotency_key: random_key(),
            key: keys.base.id,
            mechanism: DeriveAlgorithm::CounterKdf {
                prf,
                before: b"a",
                counter_len: 2,
                little_endian,
                after: b"b",
            },
            algorithm: KeyAlgorithm::GenericSecret(32),
            template: template("derived"),
        }))
    };
    fixture.get_approval(&mut web, &derive(true));
    assert_eq!(web.refused(&derive(false)), REQUIRED);
    web.call(&derive(true)).unwrap();
}

#[test]
fn an_approval_allows_one_decapsulation_of_the_approved_ciphertext() {
    let fixture = Fixture::new();
    let mut web = fixture.replica.client_of("web");
    let request = shared_key_request(KeyAlgorithm::MlKem512, Attributes::ENCRYPT, "kem", 2, 2);
    let key = web.call(&ml_kem::readable(KeySource::Generate(request))).unwrap().key.info.id;
    let [sent, other] = [(); 2].map(|()| web.call(&ml_kem::encapsulate(key)).unwrap());
    let approved = ml_kem::decapsulate(key, &sent.ciphertext);
    fixture.get_approval(&mut web, &approved);
    assert_eq!(web.refused(&ml_kem::decapsulate(key, &other.ciphertext)), REQUIRED);
    assert!(ml_kem::recovers(&mut web, key, &sent));
    assert_eq!(web.refused(&approved), REQUIRED);
}

#[test]
fn an_approval_allows_one_signature_of_the_approved_data() {
    let fixture = Fixture::new();
    let mut web = fixture.replica.client_of("web");
    let other = fixture.world.replica(1);
    let key = web
        .call(&shared_key_request(KeyAlgorithm::GenericSecret(32), Attributes::SIGN, "k", 0, 2))
        .unwrap();
    let token = propose(&mut web, &sign(key.id, b"pay 5")).unwrap();
    let hash = data_encoding::HEXLOWER.encode(&<sha2::Sha256 as sha2::Digest>::digest(b"pay 5"));
    let expected = format!(
        "needs: 2 approvals for key-usage of key {} k\noperation: SignData\nkey: {}\n\
         mechanism: hmac-sha256\n\
         data-is: the message\ndata-sha256: {hash}\n",
        key.id, key.id
    );
    assert!(token.text.ends_with(&expected), "{}", token.text);
    assert_eq!((token.needed, token.service), (2, QuorumService::KeyUsage));
    assert_eq!(propose(&mut web, &sign(key.id, b"pay 5")).unwrap().id, token.id);

    fixture.approve(&mut other.client_of("ann"), "ann", &token).unwrap();
    assert_eq!(web.refused(&sign(key.id, b"pay 5")), REQUIRED);
    // Approvers may sign offline. Another user then submits the signature.
    assert_eq!(
        fixture.approve(&mut web, "ben", &token).unwrap().approvers,
        [name("ann"), name("ben")]
    );
    // The approvals are not valid for other data or for another session.
    assert_eq!(web.refused(&sign(key.id, b"pay 9")), REQUIRED);
    assert_eq!(fixture.replica.client_of("web").refused(&sign(key.id, b"pay 5")), REQUIRED);
    let code = web.call(&sign(key.id, b"pay 5")).unwrap();
    assert_eq!(code.bytes.len(), 32);
    assert_eq!(web.refused(&sign(key.id, b"pay 5")), REQUIRED);
    assert!(web.call(&QuorumList).unwrap().tokens.is_empty());

    let records = fixture.replica.audit.map(&fixture.replica.engine, |entry| {
        (entry.operation.to_owned(), entry.detail.to_owned())
    });
    let expected_detail = format!("hmac-sha256; approved by ann, ben (token {})", token.id);
    assert!(records.contains(&("SignData".to_owned(), expected_detail)), "{records:?}");
    // A user who shares the key can propose, too, and then can't approve.
    let mut ann = fixture.replica.client_of("ann");
    let token = propose(&mut ann, &sign(key.id, b"pay 5")).unwrap();
    assert_eq!(
        fixture.approve(&mut ann, "ann", &token).unwrap_err().code,
        RefusalCode::PermissionDenied
    );
}

#[test]
fn approvals_are_shared_by_replicas_and_used_once() {
    let fixture = Fixture::new();
    let mut web = fixture.replica.client();
    let grant = web.login("web", crate::harness::PASSWORD).unwrap();
    let key = web
        .call(&shared_key_request(KeyAlgorithm::GenericSecret(32), Attributes::SIGN, "k", 0, 2))
        .unwrap();
    fixture.get_approval(&mut web, &sign(key.id, b"data"));
    let second = fixture.world.replica(1);
    let mut same = second.client();
    same.call(&keycore_wire::Resume { token: grant.token }).unwrap();
    let results = std::thread::scope(|scope| {
        let send = |client: &mut Client| client.call(&sign(key.id, b"data")).is_ok();
        let threads = [&mut web, &mut same].map(|client| scope.spawn(move || send(client)));
        threads.map(|thread| thread.join().unwrap())
    });
    assert_eq!(results.into_iter().filter(|done| *done).count(), 1, "{results:?}");
}

#[test]
fn an_approval_covers_its_arguments_and_survives_a_refusal() {
    let fixture = Fixture::new();
    fixture.replica.client_of("root").create_user("eve", Role::CryptoUser).unwrap();
    let mut web = fixture.replica.client_of("web");
    let key =
        web.call(&shared_key_request(KeyAlgorithm::P256, Attributes::SIGN, "k", 2, 0)).unwrap();
    // Using the key needs no approvals. Sharing it with a user who already shares it needs none,
    // either.
    let scheme = SignatureScheme::EcdsaP256Sha256;
    web.call(&Sign { key: key.id, scheme, message: b"m" }).unwrap();
    web.call(&ShareKey { key: key.id, with: name("ann") }).unwrap();

    fixture.get_approval(&mut web, &ShareKey { key: key.id, with: name("eve") });
    assert_eq!(
        web.refused(&ShareKey { key: key.id, with: name("mallory") }),
        RefusalCode::NotFound
    );
    web.call(&ShareKey { key: key.id, with: name("eve") }).unwrap();
    let label = |text: &str| SetAttribute {
        key: key.id,
        change: AttributeChange::Label(text.parse().unwrap()),
    };
    web.generate(KeyAlgorithm::P256, Attributes::SIGN, "taken");
    assert_eq!(propose(&mut web, &label("taken")).unwrap_err().code, RefusalCode::AlreadyExists);
    fixture.get_approval(&mut web, &label("later"));
    web.generate(KeyAlgorithm::P256, Attributes::SIGN, "later");
    for _ in 0..2 {
        assert_eq!(web.refused(&label("later")), RefusalCode::AlreadyExists);
    }
    fixture.get_approval(&mut web, &label("new"));
    web.call(&label("new")).unwrap();
    assert_eq!(web.refused(&label("newer")), REQUIRED);
    // The new key of a rotation requires the same number of approvals, from the same users.
    let rotate = RotateKey { idempotency_key: random_key(), key: key.id, grace_secs: 60 };
    assert_eq!(web.refused(&rotate), REQUIRED);
    fixture.get_approval(&mut web, &rotate);
    let successor = web.call(&rotate).unwrap();
    assert_eq!(web.call(&rotate).unwrap().id, successor.id);
    assert_eq!(web.refused(&DeleteKey { key: successor.id }), REQUIRED);
    fixture.get_approval(&mut web, &DeleteKey { key: successor.id });
    web.call(&DeleteKey { key: successor.id }).unwrap();
}

#[test]
fn one_token_holds_the_approvals_for_both_keys_of_a_wrap() {
    let fixture = Fixture::new();
    let mut web = fixture.replica.client_of("web");
    let extractable = Attributes::SIGN.with(Attributes::of(&[Attribute::Extractable]));
    let key = web
        .call(&shared_key_request(KeyAlgorithm::GenericSecret(32), extractable, "k", 2, 0))
        .unwrap();
    let kek =
        web.call(&shared_key_request(KeyAlgorithm::Aes256, Attributes::WRAP, "kek", 2, 0)).unwrap();
    let wrap = WrapKey { wrapping: kek.id, key: key.id, mechanism: WrapMechanism::AesKwp };
    let token = fixture.get_approval(&mut web, &wrap);
    assert_eq!(token.text.matches("needs: 2 approvals").count(), 2, "{}", token.text);
    let wrapped = web.call(&wrap).unwrap().bytes;
    assert_eq!(web.refused(&wrap), REQUIRED);
    let unwrap = |idempotency_key: IdempotencyKey, label: &str| UnwrapKey {
        idempotency_key,
        unwrapping: kek.id,
        mechanism: WrapMechanism::AesKwp,
        form: KeyForm::GenericSecret,
        wrapped: &wrapped,
        template: KeyTemplate::new(label.parse().unwrap(), Attributes::SIGN),
    };
    let request = random_key();
    fixture.get_approval(&mut web, &unwrap(request, "again"));
    let created = web.call(&unwrap(request, "again")).unwrap();
    // If the reply was lost, the same request returns the same key, although the approvals are used
    // up.
    assert_eq!(web.call(&unwrap(request, "again")).unwrap().id, created.id);
    assert_eq!(web.refused(&unwrap(random_key(), "again")), REQUIRED);
    assert_eq!(web.refused(&unwrap(request, "another")), REQUIRED);
}

#[test]
fn a_lower_management_quorum_does_not_avoid_the_usage_quorum() {
    let fixture = Fixture::new();
    let dan = PersonalKey::p256();
    fixture.replica.client_of("root").create_user("dan", Role::CryptoUser).unwrap();
    register(&mut fixture.replica.client_of("dan"), "dan", KeyPurpose::Approval, &dan).unwrap();
    let mut web = fixture.replica.client_of("web");
    let mut create = |usage, label, management, usage_threshold| {
        let mut request =
            shared_key_request(KeyAlgorithm::Aes256, usage, label, management, usage_threshold);
        request.template.share_with.push(name("dan"));
        web.call(&request).unwrap().id
    };
    let extractable = Attributes::SIGN.set(Attribute::Extractable, true);
    let key = create(extractable, "k", 2, 3);
    // The wrapped key's usage quorum does not replace the wrapping key's management quorum either.
    let wraps = [
        (create(Attributes::WRAP, "free", 0, 0), key),
        (create(Attributes::WRAP, "kek", 3, 0), create(extractable, "used", 0, 2)),
    ];
    for (wrapping, key) in wraps {
        let wrap = WrapKey { wrapping, key, mechanism: WrapMechanism::AesKwp };
        let token = fixture.get_approval(&mut web, &wrap);
        assert_eq!((token.needed, token.service), (3, QuorumService::KeyManagement));
        assert_eq!(web.refused(&wrap), REQUIRED);
        let signature = dan.sign(&token.text);
        web.call(&QuorumApprove { token: token.id, approver: name("dan"), signature }).unwrap();
        web.call(&wrap).unwrap();
    }
    assert_eq!(fixture.get_approval(&mut web, &DeleteKey { key }).needed, 2);
    web.call(&DeleteKey { key }).unwrap();
}

#[test]
fn only_users_of_a_key_can_approve() {
    let fixture = Fixture::new();
    let mut root = fixture.replica.client_of("root");
    let eve_key = PersonalKey::p256();
    for user in ["eve", "dan"] {
        root.create_user(user, Role::CryptoUser).unwrap();
    }
    register(&mut fixture.replica.client_of("eve"), "eve", KeyPurpose::Approval, &eve_key).unwrap();
    register(&mut root, "root", KeyPurpose::Approval, &PersonalKey::p256()).unwrap();
    let mut web = fixture.replica.client_of("web");
    let mut request =
        shared_key_request(KeyAlgorithm::GenericSecret(32), Attributes::SIGN, "k", 0, 2);
    request.template.share_with.push(name("dan"));
    let key = web.call(&request).unwrap();
    let token = propose(&mut web, &sign(key.id, b"data")).unwrap();
    let approval = |approver: &str, signature| QuorumApprove {
        token: token.id,
        approver: name(approver),
        signature,
    };
    for (approver, signature, code) in [
        // A user who may not use the key, one who has no registered key, and signatures of
        // something else or by another user.
        ("eve", eve_key.sign(&token.text), RefusalCode::PermissionDenied),
        ("root", fixture.ann.sign(&token.text), RefusalCode::PermissionDenied),
        ("dan", fixture.ann.sign(&token.text), RefusalCode::BadSignature),
        ("ann", fixture.ben.sign(&token.text), RefusalCode::BadSignature),
        ("ann", fixture.ann.sign(&token.text.replace("data", "date")), RefusalCode::BadSignature),
    ] {
        assert_eq!(web.refused(&approval(approver, signature)), code, "{approver}");
    }
    // For other users the token does not exist, whether they list it, submit a signature or delete
    // it.
    for user in ["eve", "root"] {
        let mut client = fixture.replica.client_of(user);
        assert!(client.call(&QuorumList).unwrap().tokens.is_empty(), "{user}");
        let good = approval("ann", fixture.ann.sign(&token.text));
        assert_eq!(client.refused(&good), RefusalCode::NotFound, "{user}");
        assert_eq!(
            client.refused(&QuorumDelete { token: token.id }),
            RefusalCode::NotFound,
            "{user}"
        );
        assert_eq!(
            propose(&mut client, &sign(key.id, b"data")).unwrap_err().code,
            if user == "eve" { RefusalCode::NotFound } else { RefusalCode::PermissionDenied }
        );
    }
    assert!(fixture.replica.client().call(&QuorumList).unwrap().tokens.is_empty());
    let listed = fixture.replica.client_of("dan").call(&QuorumList).unwrap().tokens;
    assert_eq!(listed, std::slice::from_ref(&token));
    // An approval no longer counts when its user can't use the key any more.
    for approver in ["ann", "ben"] {
        fixture.approve(&mut web, approver, &token).unwrap();
    }
    register(
        &mut fixture.replica.client_of("dan"),
        "dan",
        KeyPurpose::Approval,
        &PersonalKey::p256(),
    )
    .unwrap();
    web.call(&UnshareKey { key: key.id, with: name("ann") }).unwrap();
    assert_eq!(web.refused(&sign(key.id, b"data")), REQUIRED);
}

#[test]
fn crypto_users_have_no_access_to_cluster_proposals() {
    let fixture = Fixture::new();
    let mut root = fixture.replica.client_of("root");
    for user in ["alice", "bob"] {
        root.create_user(user, Role::Admin).unwrap();
        register(
            &mut fixture.replica.client_of(user),
            user,
            KeyPurpose::Approval,
            &PersonalKey::p256(),
        )
        .unwrap();
    }
    root.call(&QuorumSetValue { service: QuorumService::User, value: 2 }).unwrap();
    let token = propose(&mut root, &UserDelete { name: name("web") }).unwrap();
    let mut web = fixture.replica.client_of("web");
    let approve = QuorumApprove {
        token: token.id,
        approver: name("ann"),
        signature: fixture.ann.sign(&token.text),
    };
    assert_eq!(web.refused(&approve), RefusalCode::PermissionDenied);
    // A crypto user's signature does not count either if an admin submits it.
    assert_eq!(root.refused(&approve), RefusalCode::BadSignature);
    assert_eq!(web.refused(&QuorumDelete { token: token.id }), RefusalCode::PermissionDenied);
    let proposed = propose(&mut web, &UserDelete { name: name("ann") });
    assert_eq!(proposed.unwrap_err().code, RefusalCode::PermissionDenied);
}

#[test]
fn a_keys_quorum_stays_reachable() {
    let fixture = Fixture::new();
    let mut web = fixture.replica.client_of("web");
    for (management, usage_threshold, code) in [
        (9, 0, RefusalCode::InvalidAttributes),
        (3, 0, RefusalCode::QuorumUnreachable),
        (0, 3, RefusalCode::QuorumUnreachable),
    ] {
        let request = shared_key_request(
            KeyAlgorithm::P256,
            Attributes::SIGN,
            "k",
            management,
            usage_threshold,
        );
        assert_eq!(web.refused(&request), code, "{management} {usage_threshold}");
    }
    let mut unshared = shared_key_request(KeyAlgorithm::P256, Attributes::SIGN, "k", 2, 0);
    unshared.template.share_with.clear();
    assert_eq!(web.refused(&unshared), RefusalCode::QuorumUnreachable);
    // A session key can't be shared.
    let mut session_key = shared_key_request(KeyAlgorithm::P256, Attributes::SIGN, "k", 0, 0);
    session_key.template.attributes = session_key.template.attributes.set(Attribute::Token, false);
    assert_eq!(web.refused(&session_key), RefusalCode::KeyNotSuitable);

    let key =
        web.call(&shared_key_request(KeyAlgorithm::P256, Attributes::SIGN, "k", 0, 2)).unwrap();
    let mut root = fixture.replica.client_of("root");
    let remove = UserRemoveKey { name: name("ann"), purpose: KeyPurpose::Approval };
    let unshare = UnshareKey { key: key.id, with: name("ann") };
    assert_eq!(web.refused(&unshare), RefusalCode::QuorumUnreachable);
    assert_eq!(root.refused(&remove), RefusalCode::QuorumUnreachable);
    assert_eq!(root.refused(&UserDelete { name: name("ann") }), RefusalCode::QuorumUnreachable);
    // Self-approval does not make a threshold reachable: approvers are counted as if it were off.
    root.call(&QuorumSetPolicy { timeout_secs: None, self_approval: Some(true) }).unwrap();
    assert_eq!(
        web.refused(&shared_key_request(KeyAlgorithm::P256, Attributes::SIGN, "k2", 3, 0)),
        RefusalCode::QuorumUnreachable
    );
    // With a third approver, any single one may leave.
    root.create_user("dan", Role::CryptoUser).unwrap();
    register(
        &mut fixture.replica.client_of("dan"),
        "dan",
        KeyPurpose::Approval,
        &PersonalKey::p256(),
    )
    .unwrap();
    let share = ShareKey { key: key.id, with: name("dan") };
    fixture.get_approval(&mut web, &share);
    web.call(&share).unwrap();
    root.call(&remove).unwrap();
    root.call(&UserDelete { name: name("ann") }).unwrap();
    assert_eq!(root.refused(&UserDelete { name: name("ben") }), RefusalCode::QuorumUnreachable);
    web.call(&DeleteKey { key: key.id }).unwrap();
    root.call(&UserDelete { name: name("ben") }).unwrap();
}

#[test]
fn a_keys_proposals_end_with_their_session_and_are_limited_for_each_user() {
    let fixture = Fixture::new();
    let mut web = fixture.replica.client_of("web");
    let key = web
        .call(&shared_key_request(KeyAlgorithm::GenericSecret(32), Attributes::SIGN, "k", 0, 2))
        .unwrap();
    for n in 0..16_u8 {
        propose(&mut web, &sign(key.id, &[n])).unwrap();
    }
    let refused = propose(&mut web, &sign(key.id, &[16])).unwrap_err();
    assert_eq!(refused.code, RefusalCode::LimitReached);
    propose(&mut fixture.replica.client_of("ann"), &sign(key.id, b"another user's")).unwrap();
    web.call(&Logout).unwrap();
    let mut web = fixture.replica.client_of("web");
    propose(&mut web, &sign(key.id, &[16])).unwrap();
    let refusal = propose(&mut web, &DeleteKey { key: key.id }).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::QuorumNotNeeded);
}

#[test]
fn key_operations_that_would_fail_cannot_be_proposed() {
    let fixture = Fixture::new();
    fixture.replica.client_of("root").create_user("dan", Role::CryptoUser).unwrap();
    let mut web = fixture.replica.client_of("web");
    let keys = Keys::new(&mut web, 2, 2);
    let mut undestroyable = shared_key_request(KeyAlgorithm::P256, Attributes::SIGN, "fixed", 2, 0);
    undestroyable.template.attributes =
        undestroyable.template.attributes.set(Attribute::Destroyable, false);
    let undestroyable = web.call(&undestroyable).unwrap().id;
    let mechanism = SignMechanism::Ed25519;
    let set = |attribute, on| SetAttribute {
        key: keys.pair.id,
        change: AttributeChange::Set(attribute, on),
    };
    let derive = |label: &str| DeriveKey {
        idempotency_key: random_key(),
        key: keys.base.id,
        mechanism: DeriveMechanism::CounterKdf { hash: Hash::Sha256, fixed_input: b"context" },
        algorithm: KeyAlgorithm::GenericSecret(32),
        template: KeyTemplate::new(label.parse().unwrap(), Attributes::SIGN),
    };
    let revision = fixture.world.store().revision().unwrap();
    let mut refused = |body: Vec<u8>, code: RefusalCode| {
        let proposed = web.call(&keycore_wire::QuorumPropose { operation: Secret::new(body) });
        assert_eq!(proposed.unwrap_err().code, code);
    };
    refused(body(&DeleteKey { key: undestroyable }), RefusalCode::AttributeFixed);
    refused(
        body(&RotateKey { idempotency_key: random_key(), key: undestroyable, grace_secs: 60 }),
        RefusalCode::AttributeFixed,
    );
    refused(body(&set(Attribute::Encrypt, true)), RefusalCode::AttributeFixed);
    refused(body(&set(Attribute::Sign, true)), RefusalCode::QuorumNotNeeded);
    refused(body(&ShareKey { key: keys.pair.id, with: name("nobody") }), RefusalCode::NotFound);
    refused(
        body(&UnshareKey { key: keys.pair.id, with: name("ann") }),
        RefusalCode::QuorumUnreachable,
    );
    refused(
        body(&SignData { key: keys.pair.id, mechanism, prehashed: false, data: b"m" }),
        RefusalCode::MechanismNotOffered,
    );
    let encrypt = Encrypt {
        key: keys.cipher.id,
        mechanism: CipherMechanism::RsaPkcs1,
        iv: b"",
        data: b"data",
    };
    refused(body(&encrypt), RefusalCode::KeyNotSuitable);
    refused(body(&sign(keys.cipher.id, b"data")), RefusalCode::KeyNotSuitable);
    refused(body(&derive("pair")), RefusalCode::AlreadyExists);
    assert_eq!(fixture.world.store().revision().unwrap(), revision, "the store is unchanged");
    // Operations that would succeed can be proposed. Proposing does not execute them.
    for row in ["DeleteKey", "Decrypt", "Sign", "RotateKey", "UnwrapKey", "DeriveKey", "TlsSign"] {
        web.call(&keycore_wire::QuorumPropose { operation: Secret::new(keys.request(row)) })
            .unwrap_or_else(|refusal| panic!("{row}: {refusal}"));
    }
    assert_eq!(
        web.call(&keycore_wire::ListKeys { after: None, limit: 99 }).unwrap().keys.len(),
        14
    );
}

#[test]
fn re_encryption_needs_the_approvals_of_each_key() {
    let fixture = Fixture::new();
    let mut web = fixture.replica.client_of("web");
    let without_quorum = aes(&mut web, "free");
    let [one, two] = ["one", "two"].map(|label| {
        web.call(&shared_key_request(KeyAlgorithm::Aes256, Attributes::ENCRYPT, label, 0, 2))
            .unwrap()
            .id
    });
    let mut sealed = web.call(&encrypt(without_quorum)).unwrap();
    for (from, to) in [(without_quorum, one), (one, one), (one, two), (two, without_quorum)] {
        let context = AuditContext::default();
        let from = decrypt(from, &sealed);
        let re_encrypt = ReEncrypt { context, from, to, mechanism: GCM };
        assert_eq!(web.refused(&re_encrypt), REQUIRED);
        fixture.get_approval(&mut web, &re_encrypt);
        let other_target = if to == one { two } else { one };
        assert_eq!(web.refused(&ReEncrypt { to: other_target, ..re_encrypt.clone() }), REQUIRED);
        let re_encrypted = web.call(&re_encrypt).unwrap();
        assert_eq!(web.refused(&re_encrypt), REQUIRED);
        sealed = re_encrypted;
    }
    web.call(&decrypt(without_quorum, &sealed)).unwrap();
}

#[test]
fn approval_to_disable_a_key_does_not_allow_deleting_it() {
    let fixture = Fixture::new();
    let mut web = fixture.replica.client_of("web");
    let old = web
        .call(&shared_key_request(KeyAlgorithm::Aes256, Attributes::ENCRYPT, "k", 2, 0))
        .unwrap()
        .id;
    fixture.get_approval(&mut web, &rotate_and_keep(old));
    let key = web.call(&rotate_and_keep(old)).unwrap().id;
    fixture.get_approval(&mut web, &set(key, StateChange::Disable));
    assert_eq!(web.refused(&set(key, StateChange::ScheduleDeletion { after_secs: 0 })), REQUIRED);
    for _ in 0..2 {
        web.call(&set(key, StateChange::Disable)).unwrap();
    }
    assert_eq!(web.refused(&set(key, StateChange::Enable)), REQUIRED);
}

#[test]
fn proposals_with_large_attributes_are_short_and_distinct() {
    let fixture = Fixture::new();
    let mut web = fixture.replica.client_of("web");
    let key =
        web.call(&shared_key_request(KeyAlgorithm::P256, Attributes::SIGN, "k", 2, 0)).unwrap().id;
    let change = |length: usize, last| {
        let mut value = vec![0; length];
        value[length - 1] = last;
        let mut change = ChangeKey::new(key);
        change.private.set(0x101, &value);
        change.public.set(0x101, &value);
        change
    };
    let refusal = propose(&mut web, &change(MAX_OBJECT + 1, 0)).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::LimitReached);
    for last in 0..16 {
        assert!(propose(&mut web, &change(MAX_OBJECT, last)).unwrap().text.len() < 2048);
    }
    assert_eq!(fixture.replica.client_of("ann").call(&QuorumList).unwrap().tokens.len(), 16);
}

#[test]
fn missing_approvals_do_not_consume_the_uploaded_message() {
    let fixture = Fixture::new();
    let mut web = fixture.replica.client_of("web");
    let request = shared_key_request(KeyAlgorithm::GenericSecret(32), Attributes::SIGN, "k", 0, 2);
    let key = web.call(&request).unwrap().id;
    let sha256 = <sha2::Sha256 as sha2::Digest>::digest(b"ab").into();
    let sign = SignUploaded { key, algorithm: SignAlgorithm::Hmac(HashAlgorithm::Sha256), sha256 };
    web.call(&UploadMessage { length: 2, offset: 0, part: b"ab" }).unwrap();
    assert_eq!(web.refused(&sign), REQUIRED);
    fixture.get_approval(&mut web, &sign);
    web.call(&sign).unwrap();
}
