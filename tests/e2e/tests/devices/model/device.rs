//! The devices of the model test, and their random faults.

use std::cell::RefCell;
use std::fs;

use hsm_e2e::writers::Rng;
use hsm_e2e::{KmsMock, wait};
use hsm_hosts::device::TestDevice;

/// The label of another program's key.
pub(super) const FOREIGN_KEY: &str = "foreign";

/// Codes that say that a template or an argument is invalid.
const TEMPLATE_CODES: [u32; 3] = [0x07, 0x13, 0xd1];

/// Other codes of PKCS#11, about the host, the device, a key, a session or the login.
const CODES: [u32; 20] = [
    0x02,
    0x05,
    0x06,
    0x30,
    0x31,
    0x32,
    0x50,
    0x60,
    0x68,
    0x70,
    0x82,
    0x90,
    0xa0,
    0xb1,
    0xb3,
    0xe0,
    0x101,
    0x190,
    0x200,
    0x8000_0001,
];

/// The functions that use or find a key.
const KEY_FUNCTIONS: [&str; 4] = ["*", "*", "C_SignInit", "C_Sign"];

/// Errors of KMS after which the call may have taken effect.
const SERVER_ERRORS: [&str; 3] =
    ["fail KMSInternalException", "fail DependencyTimeoutException", "drop"];

const CLIENT_ERRORS: [&str; 8] = [
    "fail AccessDeniedException",
    "fail DisabledException",
    "fail ExpiredTokenException",
    "fail KeyUnavailableException",
    "fail KMSInvalidStateException",
    "fail LimitExceededException",
    "fail NotFoundException",
    "fail ThrottlingException",
];

/// The calls that fail.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Scope<'a> {
    /// Those for the key with this label.
    Key(&'a str),
    /// Those that create and destroy keys.
    Management,
    /// All.
    Device,
}

pub(super) trait Device {
    /// Returns the link's configuration, with further lines.
    fn settings(&self, lines: &str) -> String;

    /// Returns rules with errors, and with the ways in which new keys may behave.
    fn random_faults(&self, scope: Scope<'_>, random: &mut Rng) -> String;

    /// Replaces the faults. The device stays slow to open, and small.
    fn set_faults(&self, rules: &str);

    /// Does what a real device does by itself.
    fn update(&self);

    /// Returns the labels of the keys that can sign, in order, whether they are visible or not.
    fn keys(&self) -> Vec<String>;

    /// Returns the labels of the deleted keys that the device remembers.
    fn deleted_keys(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the labels of the public keys that have no private key.
    fn orphans(&self) -> Vec<String> {
        Vec::new()
    }

    fn has_foreign_key(&self) -> bool;

    /// Returns a key's name for `hsm device adopt`.
    fn key_name(&self, label: &str) -> String;
}

pub(super) struct Token {
    device: TestDevice,
    limits: String,
}

impl Token {
    pub(super) fn new(random: &mut Rng) -> Self {
        let device = TestDevice::test_token();
        let generate = ["--keypairgen", "--key-type", "EC:prime256v1", "--id", "01", "--label"];
        device.tool(&[&generate[..], &[FOREIGN_KEY]].concat()).success();
        // The sites and the foreign key need eight objects.
        let limits = format!(
            "C_Initialize delay {}\nC_OpenSession limit {} 0xb1\nC_GenerateKeyPair capacity {}\n{}",
            1200 + random.below(600),
            3 + random.below(14),
            11 + random.below(8),
            pick(random, &["", "C_FindObjects since-login\n"]),
        );
        println!("{limits}");
        Self { device, limits }
    }

    fn labels(&self, class: &str) -> Vec<String> {
        let listing = self.device.tool(&["--list-objects", "--type", class]).success();
        // An interrupted generation leaves SoftHSM with an object that has no attributes. The link
        // can't tell it from another program's, whereas all that it asks for have an id.
        let objects = listing.split(" Key Object").skip(1).filter(|object| object.contains("ID:"));
        let label = |object: &str| {
            let label = object.lines().find_map(|line| line.trim().strip_prefix("label:"));
            label.unwrap_or_default().trim().to_owned()
        };
        let mut labels: Vec<_> = objects.map(label).collect();
        labels.sort();
        labels
    }
}

impl Device for Token {
    fn settings(&self, lines: &str) -> String {
        self.device.settings_with(lines)
    }

    fn random_faults(&self, scope: Scope<'_>, random: &mut Rng) -> String {
        let late = format!("C_FindObjects late {}", 200 + random.below(1800));
        let new_keys = pick(random, &["", "C_GenerateKeyPair own-id", &late]).to_owned();
        let any_code = pick(random, &[&CODES[..], &TEMPLATE_CODES].concat());
        let errors = match scope {
            Scope::Key(label) => {
                let function = pick(random, &KEY_FUNCTIONS);
                let chance = pick(random, &[100, 100, 50]);
                format!("{function} fail {any_code:#x} key={label} chance={chance}")
            }
            Scope::Management => {
                // No program could tell that a token has made a key if it blames the template
                // and hides the key.
                let code = if new_keys == late { pick(random, &CODES) } else { any_code };
                let [generate, destroy] = [(); 2].map(|()| pick(random, &["fail", "then-fail"]));
                format!(
                    "C_GenerateKeyPair {generate} {code:#x} chance=60\n\
                     C_DestroyObject {destroy} {any_code:#x} chance=50"
                )
            }
            Scope::Device => format!("* fail {any_code:#x} chance={}", pick(random, &[2, 10, 40])),
        };
        format!("{new_keys}\n{errors}")
    }

    fn set_faults(&self, rules: &str) {
        self.device.faults(&format!("{}{rules}", self.limits));
    }

    /// Expires the sessions of dead processes.
    fn update(&self) {
        for session in fs::read_dir(self.device.path("sessions")).unwrap().flatten() {
            let name = session.file_name().into_string().unwrap();
            if !wait::is_running(name.split('-').next().unwrap().parse().unwrap()) {
                fs::remove_file(session.path()).ok();
            }
        }
    }

    fn keys(&self) -> Vec<String> {
        self.labels("privkey")
    }

    fn orphans(&self) -> Vec<String> {
        let private = self.keys();
        self.labels("pubkey").into_iter().filter(|label| !private.contains(label)).collect()
    }

    fn has_foreign_key(&self) -> bool {
        true
    }

    fn key_name(&self, label: &str) -> String {
        format!("pkcs11:object={label}")
    }
}

/// KMS always assigns its own ids. Its quotas take the place of sessions.
pub(super) struct Kms {
    mock: KmsMock,
    limits: String,
    capacity: usize,
    faults: RefCell<String>,
}

impl Kms {
    pub(super) fn new(random: &mut Rng) -> Self {
        // The link opens KMS with `GenerateRandom`.
        let limits = format!("GenerateRandom delay {}\n", 1200 + random.below(600));
        let capacity = pick(random, &[5, 6, 8]);
        let mock = KmsMock::start();
        mock.faults(&format!("seed {}", random.below(1 << 32)));
        println!("{limits}capacity {capacity}");
        Self { mock, limits, capacity, faults: RefCell::default() }
    }
}

impl Device for Kms {
    fn settings(&self, lines: &str) -> String {
        self.mock.settings_with(lines)
    }

    fn random_faults(&self, scope: Scope<'_>, random: &mut Rng) -> String {
        let late = pick(random, &[0, 300, 1500]);
        let error = if random.below(2) == 0 {
            format!("{} {}", pick(random, &SERVER_ERRORS), pick(random, &["", "after"]))
        } else {
            pick(random, &CLIENT_ERRORS).to_owned()
        };
        let throttled = format!("fail ThrottlingException percent={}", random.below(30));
        let percent = pick(random, &[10, 40, 50]);
        let errors = match scope {
            Scope::Key(label) => format!("* {error} key={label} percent={}", percent + 50),
            Scope::Management => ["CreateKey", "CreateAlias", "ScheduleKeyDeletion", "DeleteAlias"]
                .map(|action| format!("{action} {error} percent=40\n{action} {throttled}"))
                .join("\n"),
            Scope::Device => format!("* {error} percent={percent}\n* {throttled}"),
        };
        format!("late {late}\n{errors}")
    }

    fn set_faults(&self, rules: &str) {
        self.faults.replace(rules.to_owned());
        self.update();
    }

    /// Enforces the quota of keys.
    fn update(&self) {
        let is_full = self.keys().len() >= self.capacity;
        let quota = if is_full { "CreateKey fail LimitExceededException\n" } else { "" };
        self.mock.faults(&format!("{quota}{}\n{}", self.faults.borrow(), self.limits));
    }

    fn keys(&self) -> Vec<String> {
        self.mock.live_keys()
    }

    fn deleted_keys(&self) -> Vec<String> {
        let deleted = self.mock.keys().into_iter().filter(|key| key.is_pending_deletion);
        deleted.map(|key| key.description).collect()
    }

    fn has_foreign_key(&self) -> bool {
        false
    }

    fn key_name(&self, label: &str) -> String {
        format!("alias/{label}")
    }
}

fn pick<T: Copy>(random: &mut Rng, choices: &[T]) -> T {
    choices[usize::try_from(random.below(choices.len() as u64)).unwrap()]
}
