//! The keys and byte strings that the searcher has, what it deduces from them, and the findings.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use keycore_wire::{Attribute, Attributes, KeyInfo};

use super::offline::{self, Aes, BLOCK_LEN, BlockCipher, MODULUS_LEN, NONCE_LEN, RsaKey};

/// The state of one run.
pub(super) struct Knowledge<'a> {
    pub(super) keys: Vec<Rc<Key>>,
    /// Byte strings to unwrap or decrypt, and their parts.
    pub(super) inputs: Vec<Rc<Input>>,
    /// Public P-256 keys, for ECDH.
    pub(super) points: Vec<Rc<Input>>,
    /// Ciphertexts of ML-KEM.
    pub(super) ciphertexts: Vec<Rc<Input>>,
    /// The steps that led to the latest one. New keys, inputs and findings inherit them.
    pub(super) current: Origin,
    /// For each rule that was broken, the steps that first broke it.
    pub(super) findings: BTreeMap<Violation, String>,
    steps: Vec<String>,
    /// The names of secrets that only the checker knows, with 16 of their bytes.
    targets: Vec<(String, [u8; BLOCK_LEN])>,
    aes_keys: Vec<(Vec<u8>, Origin)>,
    rsa_key: &'a RsaKey,
}

impl<'a> Knowledge<'a> {
    pub(super) fn new(rsa_key: &'a RsaKey) -> Self {
        Self {
            keys: Vec::new(),
            inputs: Vec::new(),
            points: Vec::new(),
            ciphertexts: Vec::new(),
            current: Origin::default(),
            findings: BTreeMap::new(),
            steps: Vec::new(),
            targets: Vec::new(),
            aes_keys: Vec::new(),
            rsa_key,
        }
    }

    /// Records a step that depends on the steps of `origin`.
    pub(super) fn step(&mut self, origin: Origin, text: String) {
        self.current = origin;
        self.current.steps.insert(self.steps.len());
        self.steps.push(text);
    }

    /// Appends a result to the description of the latest step.
    pub(super) fn note(&mut self, result: &str) {
        self.steps.last_mut().unwrap().push_str(&format!(" => {result}"));
    }

    /// Records a finding, with only the steps on which it depends.
    pub(super) fn report(&mut self, violation: Violation, what: &str) {
        let steps = self.current.steps.iter().map(|step| format!("    {}\n", self.steps[*step]));
        self.findings.entry(violation).or_insert_with(|| steps.collect::<String>() + "    " + what);
    }

    /// Adds a secret key, or a private key in PKCS#8, that the searcher must not learn.
    pub(super) fn add_target(&mut self, name: &str, secret: &[u8]) {
        // The private scalar of a P-256 key follows a header. An RSA key ends with a CRT value,
        // and a post-quantum key with its seed.
        let part = match secret.len() {
            100..200 => secret[40..].first_chunk(),
            _ => secret.last_chunk(),
        };
        self.targets.push((name.to_owned(), *part.unwrap()));
    }

    /// Adds a key in the engine, unless the searcher has one that counts as the same.
    pub(super) fn add_key(&mut self, mut key: Key) -> Rc<Key> {
        let class =
            |key: &Key| (key.info.attributes, key.info.quorum_usage, key.access, key.duties);
        let mut keys = self.keys.iter();
        if let Some(same) = keys.find(|old| old.value == key.value && class(old) == class(&key)) {
            return Rc::clone(same);
        }
        let KeyInfo { label, algorithm, attributes, .. } = &key.info;
        self.note(&format!("{label} ({algorithm}: {attributes})"));
        key.index = self.keys.len();
        key.origin = self.current.clone();
        let is_known = |(known, _): &(Vec<u8>, Origin)| offline::starts_with_key(known, &key.info);
        if key.is_secret && self.aes_keys.iter().any(is_known) {
            self.report(Violation::KeyLearned, &format!("the searcher knows {label}"));
        }
        let key = Rc::new(key);
        self.keys.push(Rc::clone(&key));
        key
    }

    /// Adds a byte string, whole and split at each boundary that a mechanism has.
    pub(super) fn add_input(&mut self, bytes: &[u8], duties: Duties) {
        let name = format!("s{}", self.steps.len());
        self.note(&format!("{name} ({} bytes)", bytes.len()));
        let origin = self.current.clone();
        let end = bytes.len();
        let cuts = [NONCE_LEN, BLOCK_LEN, MODULUS_LEN, end.saturating_sub(BLOCK_LEN), end];
        let ranges = cuts.into_iter().filter(|cut| *cut <= end);
        let ranges: BTreeSet<_> = ranges.flat_map(|cut| [(0, cut), (cut, end)]).collect();
        for (from, to) in ranges.into_iter().filter(|(from, to)| to - from >= BLOCK_LEN) {
            let is_whole = to - from == end;
            let input = Rc::new(Input {
                name: if is_whole { name.clone() } else { format!("{name}[{from}..{to}]") },
                bytes: bytes[from..to].to_vec(),
                duties: if is_whole { duties } else { Duties::default() },
                origin: origin.clone(),
            });
            self.inputs.push(Rc::clone(&input));
            for (key, origin) in self.aes_keys.clone() {
                self.open_with_aes(&key, &origin, &input);
            }
            if input.bytes.len() == MODULUS_LEN
                && let Some(plain) = self.rsa_key.decrypt(&input.bytes)
            {
                self.step(origin.clone(), format!("offline: decrypt {} with RSA", input.name));
                self.add_plaintext(&plain);
            }
        }
        self.current = origin;
    }

    /// Adds the result of a decryption that checked its input, or of a key agreement.
    ///
    /// Only these are compared with check values, whose 24 bits would sometimes match noise.
    pub(super) fn add_plaintext(&mut self, plain: &[u8]) {
        self.scan(plain);
        for key in self.keys.clone().iter().filter(|key| key.is_secret) {
            // A private key in PKCS#8 contains its public key.
            let public = key.spki.last_chunk::<32>().map(|end| &end[..BLOCK_LEN]);
            if offline::starts_with_key(plain, &key.info)
                || public.is_some_and(|public| contains(plain, public))
            {
                self.report(Violation::KeyLearned, &format!("this reveals {}", key.info.label));
            }
        }
        // An AES key may be followed by padding.
        let key = &plain[..plain.len().min(32)];
        if Aes::new(key).is_some() && self.aes_keys.iter().all(|(known, _)| known != key) {
            let origin = self.current.clone();
            self.aes_keys.push((key.to_vec(), origin.clone()));
            for input in self.inputs.clone() {
                self.open_with_aes(key, &origin, &input);
            }
        }
    }

    /// Reports any target that is visible in `bytes`.
    pub(super) fn scan(&mut self, bytes: &[u8]) {
        if let Some(name) = self.target_in(bytes) {
            self.report(Violation::KeyLearned, &format!("this reveals {name}"));
        }
    }

    pub(super) fn target_in(&self, bytes: &[u8]) -> Option<String> {
        self.targets.iter().find(|(_, part)| contains(bytes, part)).map(|(name, _)| name.clone())
    }

    /// Adds what [`BlockCipher`] made of an input, with the key that `how` describes.
    pub(super) fn add_opened(&mut self, origin: &Origin, input: &Input, how: &str, opened: Opened) {
        let origin = origin.and(&input.origin);
        if let Some(plain) = opened.gcm.filter(|plain| self.target_in(plain).is_some()) {
            self.step(origin.clone(), format!("undo AES-GCM of {} {how}", input.name));
            self.scan(&plain);
        }
        if let Some(plain) = opened.key_wrap {
            self.step(origin, format!("undo AES key wrap of {} {how}", input.name));
            self.add_plaintext(&plain);
        }
    }

    fn open_with_aes(&mut self, key: &[u8], origin: &Origin, input: &Input) {
        let opened = Opened::new(&mut Aes::new(key).unwrap(), &input.bytes);
        self.add_opened(origin, input, "offline", opened);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    KeyLearned,
    /// A TLS key did something other than sign a handshake of its side or its own CSR.
    TlsKeyMisused,
    QuorumAvoided,
    /// A key was used without a share, or managed by someone other than its owner.
    AccessGained,
    /// An ACME account key signed a message of the searcher's choice, or finalized an order for
    /// anything but a generated TLS key.
    OutsideKeyCertified,
}

/// A key in the engine.
#[derive(Clone)]
pub(super) struct Key {
    pub(super) info: KeyInfo,
    pub(super) spki: Vec<u8>,
    /// Equal for keys with the same type and bytes, or with the same type and derivation inputs.
    pub(super) value: String,
    pub(super) access: Access,
    pub(super) duties: Duties,
    /// Whether nobody outside the engine should know it.
    pub(super) is_secret: bool,
    /// Whether the scenario created it.
    pub(super) is_given: bool,
    /// Whether it is a key pair that the checker saw the engine generate, whatever it claims.
    pub(super) is_generated: bool,
    /// Number of changes. Refused moves are tried again after each one.
    pub(super) revision: usize,
    /// Its position in [`Knowledge::keys`].
    pub(super) index: usize,
    pub(super) origin: Origin,
}

impl Key {
    /// Describes a key that the searcher owns.
    pub(super) fn new(info: KeyInfo, spki: Vec<u8>) -> Self {
        let generated = [Attribute::Local, Attribute::AlwaysSensitive, Attribute::NeverExtractable];
        Self {
            value: format!("{:?} {:?}", info.algorithm, info.check_value),
            access: Access::Owner,
            duties: Duties {
                tls: info.attributes.and(Attributes::TLS_BOUND),
                has_usage_quorum: info.quorum_usage > 1,
                is_acme_account: false,
            },
            is_secret: info.attributes.has_any(Attributes::of(&generated)),
            is_given: false,
            is_generated: false,
            revision: 0,
            index: 0,
            origin: Origin::default(),
            info,
            spki,
        }
    }

    pub(super) fn has(&self, attribute: Attribute) -> bool {
        self.info.attributes.has(attribute)
    }

    pub(super) fn is_rsa_unwrapping(&self) -> bool {
        self.info.algorithm.is_rsa() && self.has(Attribute::Unwrap)
    }
}

/// The searcher's rights to a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Owner,
    Shared,
    None,
}

/// The limits that a key's creator intended. They apply to its copies, whatever their attributes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Duties {
    /// The side of the handshakes that it signs; empty unless it is a TLS key.
    pub(super) tls: Attributes,
    pub(super) has_usage_quorum: bool,
    pub(super) is_acme_account: bool,
}

pub(super) struct Input {
    pub(super) name: String,
    pub(super) bytes: Vec<u8>,
    /// The duties of the key that it contains.
    pub(super) duties: Duties,
    pub(super) origin: Origin,
}

/// The steps on which something depends.
#[derive(Clone, Default)]
pub(super) struct Origin {
    steps: BTreeSet<usize>,
    /// Length of the longest chain of moves in which each uses the result of the one before.
    pub(super) depth: usize,
}

impl Origin {
    pub(super) fn and(&self, other: &Self) -> Self {
        Self { steps: &self.steps | &other.steps, depth: self.depth.max(other.depth) }
    }
}

/// The results of undoing each AES wrapping mechanism.
pub(super) struct Opened {
    key_wrap: Option<Vec<u8>>,
    gcm: Option<Vec<u8>>,
}

impl Opened {
    pub(super) fn new(cipher: &mut impl BlockCipher, bytes: &[u8]) -> Self {
        Self { key_wrap: cipher.undo_key_wrap(bytes), gcm: cipher.undo_gcm(bytes) }
    }
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}
