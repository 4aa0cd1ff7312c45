//! ML-KEM vectors of NIST's ACVP.

use std::fs;
use std::path::PathBuf;

use data_encoding::HEXUPPER;
use keycore_wire::der::{INTEGER, OBJECT_IDENTIFIER, OCTET_STRING};
use keycore_wire::{
    Attribute, Attributes, AuditContext, CreateKey, Decapsulate, DeleteKey, Encapsulate, ImportKey,
    KemRecipient, KeyAlgorithm, KeyOptions, KeySource, PlainKey, RefusalCode, Secret, UsageOption,
};
use serde_json::Value;

use super::der::{bit_string, element, sequence};
use super::engine::{Engine, compare, new_idempotency_key};
use super::table::{Table, Verdict};

/// Tag of the seed in a private key (RFC 9935, 6).
const SEED: u8 = 0x80;

/// A vector, with whichever parts it has.
struct Vector<'a> {
    algorithm: KeyAlgorithm,
    seed: Option<&'a [u8]>,
    expanded: Option<&'a [u8]>,
    public: Option<&'a [u8]>,
    ciphertext: Option<&'a [u8]>,
    secret: Option<&'a [u8]>,
}

impl Vector<'_> {
    /// Returns whether the results are the expected ones, or the first refusal.
    ///
    /// No client can choose the randomness of an encapsulation. So the engine has to accept the
    /// public key and, if there is a private key, to recover its own secret and that of the vector.
    fn matches(&self, engine: &mut Engine) -> Result<bool, RefusalCode> {
        let context = AuditContext::default();
        let identifier = element(OBJECT_IDENTIFIER, self.algorithm.ml_kem_oid().unwrap());
        let identifier = sequence(&[&identifier]);
        let spki = self.public.map(|public| sequence(&[&identifier, &bit_string(public)]));
        let mut pairs = Vec::new();
        if let Some(spki) = &spki {
            let recipient = KemRecipient::PublicKey(spki);
            let sent = engine.call(&Encapsulate { context, recipient })?;
            pairs.push((sent.ciphertext, Some(sent.secret.expose().to_vec())));
        }
        pairs
            .extend(self.ciphertext.map(|bytes| (bytes.to_vec(), self.secret.map(<[u8]>::to_vec))));
        let private = match (self.seed, self.expanded) {
            (None, None) => return Ok(true),
            (Some(seed), None) => element(SEED, seed),
            (None, Some(expanded)) => element(OCTET_STRING, expanded),
            // The engine refuses this unless it expands the seed to the same key.
            (Some(seed), Some(expanded)) => {
                sequence(&[&element(OCTET_STRING, seed), &element(OCTET_STRING, expanded)])
            }
        };
        let fields = [&element(INTEGER, &[0])[..], &identifier, &element(OCTET_STRING, &private)];
        let key = PlainKey::Pkcs8(Secret::new(sequence(&fields)));
        let mut template = engine.template(Attributes::ENCRYPT);
        template.attributes = template.attributes.set(Attribute::Token, false);
        let import = ImportKey { idempotency_key: new_idempotency_key(), template, key };
        let options =
            KeyOptions { usage: vec![UsageOption::ReadableSecrets], ..KeyOptions::default() };
        let imported = engine.call(&CreateKey { source: KeySource::Import(import), options })?.key;
        let key = imported.info.id;
        let mut matches = Ok(spki.is_none_or(|spki| spki == imported.spki));
        for (ciphertext, expected) in &pairs {
            let secret = engine.call(&Decapsulate { context, key, ciphertext });
            matches = matches.and_then(|so_far| {
                let secret = secret?.bytes;
                Ok(so_far && expected.as_ref().is_none_or(|expected| expected == secret.expose()))
            });
        }
        engine.call(&DeleteKey { key }).unwrap();
        matches
    }

    fn check(&self, engine: &mut Engine, is_valid: bool) -> Verdict {
        compare(&true, is_valid, self.matches(engine))
    }
}

#[test]
#[ignore = "manual: needs a copy of NIST's ACVP-Server repository in HSM_TEST_ACVP_DIR"]
fn an_engine_gives_the_right_answer_to_every_acvp_vector() {
    let repository = PathBuf::from(std::env::var_os("HSM_TEST_ACVP_DIR").unwrap());
    let mut engine = Engine::start();
    let mut table = Table::default();
    for mode in ["keyGen", "encapDecap"] {
        let file = format!("gen-val/json-files/ML-KEM-{mode}-FIPS203/internalProjection.json");
        let file: Value =
            serde_json::from_slice(&fs::read(repository.join(file)).unwrap()).unwrap();
        for group in file["testGroups"].as_array().unwrap() {
            let parameter_set = group["parameterSet"].as_str().unwrap();
            let is_named = |known: &KeyAlgorithm| known.name().eq_ignore_ascii_case(parameter_set);
            let algorithm = KeyAlgorithm::ML_KEM.into_iter().find(is_named).unwrap();
            let function = group["function"].as_str().unwrap_or(mode);
            for test in group["tests"].as_array().unwrap() {
                let [d, z, expanded, public, ciphertext, secret] = ["d", "z", "dk", "ek", "c", "k"]
                    .map(|name| test[name].as_str())
                    .map(|hex| hex.map(|hex| HEXUPPER.decode(hex.as_bytes()).unwrap()));
                let seed = d.zip(z).map(|(d, z)| [d, z].concat());
                // The other half of a pair must not be the reason why a key is refused.
                let vector = Vector {
                    algorithm,
                    seed: seed.as_deref(),
                    expanded: expanded.as_deref().filter(|_| function != "encapsulationKeyCheck"),
                    public: public.as_deref().filter(|_| function != "decapsulationKeyCheck"),
                    ciphertext: ciphertext.as_deref(),
                    secret: secret.as_deref(),
                };
                let verdict = vector.check(&mut engine, test["testPassed"] != false);
                let id = test["tcId"].as_u64().unwrap().try_into().unwrap();
                table.count(parameter_set, function, id, verdict);
            }
        }
    }
    println!("{table}");
    assert_eq!(table.failures(), Vec::<String>::new());
}
