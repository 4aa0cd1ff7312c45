//! A KMS that is eventually consistent and fails on demand. It forwards to a [`KmsDevice`].

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use hsm_hosts::device::link_settings;
use serde_json::{Value, json};

use crate::{KmsDevice, run};

/// A KMS on a loopback address, with the faults that [`KmsMock::faults`] sets.
pub struct KmsMock {
    device: KmsDevice,
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl KmsMock {
    /// Starts without faults.
    ///
    /// # Panics
    ///
    /// If that fails.
    pub fn start() -> Self {
        let device = KmsDevice::start();
        let backend = device.endpoint().replace("http://", "");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("an address");
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = Arc::clone(&shared);
                let backend = backend.clone();
                thread::spawn(move || serve(stream, &backend, &state));
            }
        });
        Self { device, address, state }
    }

    /// The URI for the link. It reaches this KMS only together with [`Self::env`].
    pub fn uri(&self) -> String {
        self.device.uri()
    }

    /// The link's variables. They replace every default address of AWS by a loopback address.
    pub fn env(&self) -> Vec<(String, String)> {
        let backend = self.device.endpoint();
        let redirect = |(name, value): (String, String)| {
            (name, if value == backend { format!("http://{}", self.address) } else { value })
        };
        self.device.env().into_iter().map(redirect).collect()
    }

    /// The link's configuration, with further lines. See [`link_settings`].
    pub fn settings_with(&self, lines: &str) -> String {
        link_settings(&self.uri(), lines, &self.env())
    }

    /// The KMS behind the faults.
    pub fn device(&self) -> &KmsDevice {
        &self.device
    }

    /// Replaces the rules, of which each line has one. The first that applies to a call is used.
    ///
    /// * `seed N` seeds the choices of `percent=`.
    /// * `late MS` hides keys and aliases until they are this old.
    /// * `ACTION fail EXCEPTION` answers with that exception, such as `ThrottlingException`.
    /// * `ACTION drop` closes the connection without an answer.
    /// * `ACTION delay MS` answers late.
    ///
    /// `ACTION` is a name such as `CreateKey`, `*`, or `!Sign` for all others. Options may follow:
    /// `after` lets the call take effect first, `times=N` and `percent=N` limit how often the rule
    /// applies, and `key=TEXT` limits it to keys with that text in their ARN or description.
    ///
    /// # Panics
    ///
    /// If a rule is invalid.
    pub fn faults(&self, rules: &str) {
        let mut state = lock(&self.state);
        state.rules.clear();
        state.lateness = Duration::ZERO;
        for line in rules.lines() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] => {}
                ["seed", seed] => state.random = number(seed),
                ["late", ms] => state.lateness = Duration::from_millis(number(ms)),
                ref words => state.rules.push(Rule::parse(words)),
            }
        }
    }

    /// Makes a call as an operator would, and returns the response.
    ///
    /// # Panics
    ///
    /// If the call fails.
    pub fn call(&self, action: &str, parameters: &Value) -> Value {
        let credentials = fs::read_to_string(self.device.credentials_file()).expect("a file");
        let values = credentials.lines().filter_map(|line| Some(line.split_once(" = ")?.1));
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--fail-with-body", "--noproxy", "*"])
            .args(["--aws-sigv4", "aws:amz:us-east-1:kms"])
            .args(["--user", &values.collect::<Vec<_>>().join(":")])
            .args(["-H", "content-type: application/x-amz-json-1.1"])
            .args(["-H", &format!("x-amz-target: TrentService.{action}")])
            .args(["--data", &parameters.to_string(), &format!("http://{}/", self.address)]);
        serde_json::from_str(&run(&mut curl).success()).expect("a response in JSON")
    }

    /// Returns every key that was created through the mock, including hidden ones.
    pub fn keys(&self) -> Vec<KmsKey> {
        lock(&self.state).keys.clone()
    }

    /// Returns the descriptions of the keys that are not scheduled for deletion, in sorted order.
    /// A generated key's description is its label.
    pub fn live_keys(&self) -> Vec<String> {
        let live = self.keys().into_iter().filter(|key| !key.is_pending_deletion);
        let mut descriptions: Vec<_> = live.map(|key| key.description).collect();
        descriptions.sort();
        descriptions
    }

    /// Returns the action and the parameters of each call so far, including the failed ones.
    pub fn calls(&self) -> Vec<(String, Value)> {
        lock(&self.state).calls.clone()
    }
}

/// A key in a [`KmsMock`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct KmsKey {
    /// The key's ARN.
    pub arn: String,
    /// The `Description` of `CreateKey`.
    pub description: String,
    /// Whether `ScheduleKeyDeletion` has succeeded.
    pub is_pending_deletion: bool,
    created: Instant,
}

#[derive(Default)]
struct State {
    rules: Vec<Rule>,
    lateness: Duration,
    random: u64,
    keys: Vec<KmsKey>,
    aliases: Vec<Alias>,
    calls: Vec<(String, Value)>,
}

struct Alias {
    name: String,
    arn: String,
    created: Instant,
}

impl State {
    /// Returns the rule that applies to a call.
    fn choose(&mut self, action: &str, parameters: &Value) -> Option<Rule> {
        self.calls.push((action.to_owned(), parameters.clone()));
        let name = key_name(parameters);
        let alias = self.aliases.iter().find(|alias| alias.name == name);
        let arn = alias.map_or(name, |alias| &alias.arn);
        let key = self.keys.iter().find(|key| key.arn == arn);
        let names = format!("{arn} {}", key.map_or("", |key| &key.description));
        let random = &mut self.random;
        let mut rules = self.rules.iter_mut().filter(|rule| rule.matches(action, &names));
        let rule = rules.find(|rule| next_random(random) % 100 < rule.percent)?;
        rule.times -= 1;
        Some(rule.clone())
    }

    fn is_hidden(&self, name: &str) -> bool {
        let keys = self.keys.iter().map(|key| (&key.arn, key.created));
        let aliases = self.aliases.iter().map(|alias| (&alias.name, alias.created));
        keys.chain(aliases).any(|(other, time)| other == name && time.elapsed() < self.lateness)
    }

    /// Records the effect of a successful call, and removes hidden keys from its response.
    fn on_success(&mut self, action: &str, parameters: &Value, response: &mut Value) {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let created = Instant::now();
        match action {
            "CreateKey" => self.keys.push(KmsKey {
                arn: text(&response["KeyMetadata"]["Arn"]),
                description: text(&parameters["Description"]),
                is_pending_deletion: false,
                created,
            }),
            "CreateAlias" => {
                let name = text(&parameters["AliasName"]);
                self.aliases.push(Alias { name, arn: text(&parameters["TargetKeyId"]), created });
            }
            "DeleteAlias" => self.aliases.retain(|alias| parameters["AliasName"] != alias.name),
            "ScheduleKeyDeletion" => {
                for key in self.keys.iter_mut().filter(|key| response["KeyId"] == key.arn) {
                    key.is_pending_deletion = true;
                }
            }
            "ListKeys" => {
                let keys = response["Keys"].as_array_mut().expect("a list of keys");
                keys.retain(|key| !self.is_hidden(&text(&key["KeyArn"])));
            }
            _ => {}
        }
    }
}

#[derive(Clone)]
struct Rule {
    action: String,
    effect: Effect,
    is_after: bool,
    times: u64,
    percent: u64,
    key: String,
}

#[derive(Clone)]
enum Effect {
    Fail(String),
    Drop,
    Delay(Duration),
}

impl Rule {
    fn parse(words: &[&str]) -> Self {
        let (effect, options) = match words {
            [_, "fail", name, options @ ..] => (Effect::Fail((*name).to_owned()), options),
            [_, "drop", options @ ..] => (Effect::Drop, options),
            [_, "delay", ms, options @ ..] => {
                (Effect::Delay(Duration::from_millis(number(ms))), options)
            }
            _ => panic!("invalid rule {words:?}"),
        };
        let mut rule = Self {
            action: words[0].to_owned(),
            effect,
            is_after: false,
            times: u64::MAX,
            percent: 100,
            key: String::new(),
        };
        for &option in options {
            match option.split_once('=') {
                None if option == "after" => rule.is_after = true,
                Some(("times", times)) => rule.times = number(times),
                Some(("percent", percent)) => rule.percent = number(percent),
                Some(("key", key)) => rule.key = key.to_owned(),
                _ => panic!("invalid option {option}"),
            }
        }
        rule
    }

    fn matches(&self, action: &str, key_names: &str) -> bool {
        let is_action = match self.action.strip_prefix('!') {
            Some(excluded) => excluded != action,
            None => self.action == "*" || self.action == action,
        };
        is_action && self.times > 0 && key_names.contains(&self.key)
    }
}

fn serve(stream: TcpStream, backend: &str, state: &Mutex<State>) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let (head, body) = read_message(&mut stream)?;
        let action = header(&head, "x-amz-target")?.strip_prefix("TrentService.")?;
        let parameters: Value = serde_json::from_slice(&body).ok()?;
        let execute = || {
            if lock(state).is_hidden(key_name(&parameters)) {
                return Some(exception("NotFoundException"));
            }
            let mut backend = TcpStream::connect(backend).ok()?;
            backend.write_all(&[head.as_bytes(), &body].concat()).ok()?;
            let (head, body) = read_message(&mut BufReader::new(backend))?;
            let status: u16 = head.split(' ').nth(1)?.parse().ok()?;
            let mut response = serde_json::from_slice(&body).unwrap_or_else(|_| json!({}));
            if status == 200 {
                lock(state).on_success(action, &parameters, &mut response);
            }
            Some((status, response))
        };
        let rule = lock(state).choose(action, &parameters);
        let early = rule.as_ref().filter(|rule| rule.is_after).and_then(|_| execute());
        let (status, response) = match rule.map(|rule| rule.effect) {
            None => execute()?,
            Some(Effect::Fail(name)) => exception(&name),
            Some(Effect::Drop) => return None,
            Some(Effect::Delay(delay)) => {
                thread::sleep(delay);
                early.or_else(execute)?
            }
        };
        let body = response.to_string();
        let length = body.len();
        let response = format!("HTTP/1.1 {status} \r\ncontent-length: {length}\r\n\r\n{body}");
        stream.get_mut().write_all(response.as_bytes()).ok()?;
    }
}

fn exception(name: &str) -> (u16, Value) {
    let internal =
        ["KMSInternalException", "DependencyTimeoutException", "KeyUnavailableException"];
    let status = if internal.contains(&name) { 500 } else { 400 };
    (status, json!({ "__type": name, "message": "from the mock" }))
}

fn key_name(parameters: &Value) -> &str {
    let names = ["KeyId", "TargetKeyId", "AliasName"];
    names.into_iter().find_map(|name| parameters[name].as_str()).unwrap_or_default()
}

/// Returns the head and the body of an HTTP message.
fn read_message(stream: &mut impl BufRead) -> Option<(String, Vec<u8>)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        stream.read_line(&mut head).ok().filter(|&length| length > 0)?;
    }
    let length = header(&head, "content-length").and_then(|length| length.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).ok()?;
    Some((head, body))
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    let mut headers = head.lines().filter_map(|line| line.split_once(": "));
    headers.find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

fn number(text: &str) -> u64 {
    text.parse().expect("a number in a rule")
}

/// A linear congruential generator, with the constants of Knuth's MMIX.
fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    *state >> 33
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("no thread of the mock has panicked")
}
