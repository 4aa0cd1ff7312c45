//! The audit key and the anchors that logs are verified against.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::Args;
use data_encoding::HEXLOWER;
use hsm_certs::to_pem;
use keycore_audit::{AuditKey, MlDsaAuditKey};
use keycore_client::Endpoint;
use keycore_wire::{
    AuditAnchor, AuditAnchorList, ClusterId, GetMlDsaAuditKey, ListAnchors, ListMachines,
    MAX_ANCHOR_PAGE, MAX_ENGINES_PER_MACHINE, MAX_MACHINES,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::record::format_micros;
use crate::connection::{Connection, UserClient};
use crate::error::CliError;
use crate::file::{self, OutputFile};
use crate::output::{Output, table};

/// The maximum length of an anchor file in bytes, enough for the largest possible cluster.
const MAX_FILE_LEN: usize = 1 << 22;

/// The JSON format of an anchor file.
#[derive(Debug, Serialize, Deserialize)]
struct AnchorFile {
    cluster: String,
    public_key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ml_dsa_public_key: Option<String>,
    anchors: Vec<AnchorLine>,
}

/// An anchor file, with or without the envelope that `--output json` adds.
#[derive(Deserialize)]
#[serde(untagged)]
enum AnchorJson {
    Wrapped { data: AnchorFile },
    Bare(AnchorFile),
}

#[derive(Debug, Serialize, Deserialize)]
struct AnchorLine {
    replica: u16,
    boot: u32,
    time_micros: u64,
    sequence: u64,
    head: String,
    signature: String,
}

/// The audit key and the anchors, whose signatures have been verified.
pub(super) struct TrustedAnchors {
    pub(super) key: Option<AuditKey>,
    pub(super) ml_dsa_key: Option<MlDsaAuditKey>,
    pub(super) anchors: Vec<AuditAnchor>,
    pub(super) logs: LogScope,
    /// The replicas whose anchors were left out because the key has not signed them.
    pub(super) rejected: Vec<(u16, CliError)>,
}

/// The cluster's public audit keys.
#[derive(Debug)]
struct Keys {
    ed25519: AuditKey,
    /// Files that were saved before 0.8.0 have none.
    ml_dsa: Option<MlDsaAuditKey>,
}

impl Keys {
    fn ed25519_pem(&self) -> String {
        to_pem("PUBLIC KEY", &self.ed25519.to_spki())
    }

    fn ml_dsa_pem(&self) -> Option<String> {
        self.ml_dsa.as_ref().map(|key| to_pem("PUBLIC KEY", key.spki()))
    }
}

/// The machines whose logs are in a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogScope {
    /// All machines of the cluster.
    All,
    /// One machine, by its number.
    Machine(u16),
}

impl LogScope {
    /// Returns the numbers of the engines whose logs are expected.
    pub(super) fn engines(self) -> RangeInclusive<u16> {
        match self {
            Self::All => 0..=u16::MAX,
            Self::Machine(number) => {
                let first = number * MAX_ENGINES_PER_MACHINE;
                first..=first + (MAX_ENGINES_PER_MACHINE - 1)
            }
        }
    }
}

impl FromStr for LogScope {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.parse() {
            _ if text == "all" => Ok(Self::All),
            Ok(number) if usize::from(number) < MAX_MACHINES => Ok(Self::Machine(number)),
            _ => Err(format!("a machine's number is 0 to {}; or specify all", MAX_MACHINES - 1)),
        }
    }
}

/// Options that select the audit key and the anchors.
#[derive(Debug, Args)]
pub(crate) struct TrustArguments {
    /// The cluster's audit key in PEM, from `hsm audit public-key`; keep it where those who can
    /// write the log can't change it
    #[arg(long, value_name = "FILE")]
    public_key: Option<PathBuf>,
    /// File with anchors from `hsm audit anchors`
    #[arg(long, value_name = "FILE")]
    anchors: Option<PathBuf>,
    /// Request the anchors from the engines, and also the key if --public-key is not given; needs a
    /// login
    #[arg(long, conflicts_with = "anchors")]
    live: bool,
    /// Number of the machine whose logs the directory has, or `all` if it has those of all machines
    /// [default: with --live the machine of the engine that answers, else all]
    #[arg(long, value_name = "NUMBER|all")]
    machine: Option<LogScope>,
}

impl TrustArguments {
    pub(super) fn load(&self, connection: &Connection) -> Result<TrustedAnchors, CliError> {
        let pinned = self.public_key.as_deref().map(read_key).transpose()?;
        let mut logs = self.machine.unwrap_or(LogScope::All);
        let (source, fetched) = match &self.anchors {
            Some(path) => (path.as_path(), Some(read_anchors(path)?)),
            None if self.live => {
                let fetched = connection.as_user(|user| {
                    if self.machine.is_none() {
                        logs = local_log_scope(user)?;
                    }
                    fetch_anchors(user)
                })?;
                (Path::new("the engine's anchors"), Some(fetched))
            }
            None => (Path::new(""), None),
        };
        let Some((cluster, live_keys, anchors)) = fetched else {
            return Ok(TrustedAnchors {
                key: pinned.as_ref().map(|keys| keys.ed25519),
                ml_dsa_key: pinned.and_then(|keys| keys.ml_dsa),
                anchors: Vec::new(),
                logs,
                rejected: Vec::new(),
            });
        };
        let Keys { ed25519: key, ml_dsa: ml_dsa_key } = pinned.unwrap_or(live_keys);
        let (anchors, rejected): (Vec<_>, Vec<_>) =
            anchors.into_iter().partition(|anchor| key.signed(cluster, anchor));
        let rejected = rejected.into_iter().map(|AuditAnchor { replica, .. }| {
            let problem = format!("the anchor of replica {replica} is not signed by the audit key");
            (replica, invalid_content(source, problem))
        });
        Ok(TrustedAnchors {
            key: Some(key),
            ml_dsa_key,
            anchors,
            logs,
            rejected: rejected.collect(),
        })
    }
}

type Anchors = (ClusterId, Keys, Vec<AuditAnchor>);

fn fetch(connection: &Connection) -> Result<Anchors, CliError> {
    connection.as_user(fetch_anchors)
}

fn fetch_anchors(user: &UserClient) -> Result<Anchors, CliError> {
    let mut anchors = Vec::new();
    let mut after = None;
    loop {
        let page = user.call(&ListAnchors { after, limit: MAX_ANCHOR_PAGE })?;
        let AuditAnchorList { cluster, public_key, anchors: page_anchors } = page.list;
        after = page_anchors.last().map(|last| last.replica);
        anchors.extend(page_anchors);
        if !page.more {
            let keys =
                Keys { ed25519: AuditKey(public_key), ml_dsa: Some(fetch_ml_dsa_key(user)?) };
            return Ok((cluster, keys, anchors));
        }
    }
}

fn fetch_ml_dsa_key(user: &UserClient) -> Result<MlDsaAuditKey, CliError> {
    let key = user.call(&GetMlDsaAuditKey)?;
    MlDsaAuditKey::from_spki(&key.spki)
        .ok_or_else(|| invalid_content(Path::new("the engine's audit key"), "not ML-DSA-65"))
}

/// Asks the engine which machine it runs on, and so whose logs are stored locally.
fn local_log_scope(user: &UserClient) -> Result<LogScope, CliError> {
    let list = user.call(&ListMachines)?;
    let is_remote = matches!(user.endpoint(), Endpoint::Tcp(_));
    if is_remote && list.machines.len() > 1 {
        return Err(CliError::Usage(
            "the engine that answers may be on another machine than the logs: specify which \
             machine they belong to, with --machine NUMBER or --machine all; or ask an engine of \
             this machine"
                .to_owned(),
        ));
    }
    Ok(LogScope::Machine(list.own))
}

/// `hsm audit public-key`
pub(super) fn public_key(connection: &Connection, out: &OutputFile) -> Result<Output, CliError> {
    out.check()?;
    let (cluster, keys, _) = fetch(connection)?;
    let data = json!({
        "cluster": cluster.to_string(),
        "public_key": keys.ed25519_pem(),
        "ml_dsa_public_key": keys.ml_dsa_pem(),
    });
    // Ed25519 is first, because openssl reads only the first key.
    let pem = keys.ed25519_pem() + &keys.ml_dsa_pem().unwrap_or_default();
    out.write("the audit key", &pem, data)
}

/// `hsm audit anchors`
pub(super) fn show(
    connection: &Connection,
    out: Option<&Path>,
    force: bool,
) -> Result<Output, CliError> {
    let (cluster, keys, anchors) = fetch(connection)?;
    // A log that matches newer anchors also matches older ones of the same cluster, so those can be
    // replaced.
    let is_older_anchor_file =
        |path: &Path| path.is_file() && read_anchors(path).is_ok_and(|(id, ..)| id == cluster);
    let file = AnchorFile {
        cluster: HEXLOWER.encode(&cluster.0),
        public_key: keys.ed25519_pem(),
        ml_dsa_public_key: keys.ml_dsa_pem(),
        anchors: anchors
            .iter()
            .map(|anchor| AnchorLine {
                replica: anchor.replica,
                boot: anchor.boot,
                time_micros: anchor.at_micros,
                sequence: anchor.sequence,
                head: HEXLOWER.encode(&anchor.head),
                signature: HEXLOWER.encode(&anchor.signature),
            })
            .collect(),
    };
    let rows: Vec<_> = file
        .anchors
        .iter()
        .map(|line| {
            [
                line.replica.to_string(),
                line.sequence.to_string(),
                line.boot.to_string(),
                format_micros(line.time_micros),
                line.head.clone(),
            ]
        })
        .collect();
    let mut text = table(["REPLICA", "RECORD", "BOOT", "TIME", "HEAD"], &rows);
    if let Some(path) = out {
        let content = serde_json::to_vec_pretty(&file)
            .map_err(|error| invalid_content(path, error.to_string()))?;
        if file::is_standard_output(path) {
            return Ok(Output::bytes(content.into(), file));
        }
        file::write_through_links(path, &content, 0o644, force || is_older_anchor_file(path))?;
        text.push_str(&format!("wrote them to {}", path.display()));
    }
    Ok(Output::new(text, file))
}

fn read_key(path: &Path) -> Result<Keys, CliError> {
    from_pem(&file::read(path, MAX_FILE_LEN)?).ok_or_else(|| not_a_key(path))
}

fn read_anchors(path: &Path) -> Result<Anchors, CliError> {
    let text = keycore_files::text(&file::read(path, MAX_FILE_LEN)?)
        .map_err(|error| file::not_text(path, &error))?;
    let (AnchorJson::Wrapped { data: file } | AnchorJson::Bare(file)) = serde_json::from_str(&text)
        .map_err(|_| CliError::Content {
            path: path.to_owned(),
            problem: "holds no anchors".to_owned(),
            advice: Some("hsm audit anchors --out FILE writes them".to_owned()),
        })?;
    let decode_hex = |text: &str| {
        HEXLOWER
            .decode(text.as_bytes())
            .map_err(|error| invalid_content(path, format!("not hexadecimal: {error}")))
    };
    let cluster = decode_hex(&file.cluster)?
        .try_into()
        .map_err(|_| invalid_content(path, "not a cluster's id"))?;
    let anchor = |line: &AnchorLine| {
        Ok(AuditAnchor {
            replica: line.replica,
            boot: line.boot,
            at_micros: line.time_micros,
            sequence: line.sequence,
            head: decode_hex(&line.head)?
                .try_into()
                .map_err(|_| invalid_content(path, "not a head of 32 bytes"))?,
            signature: decode_hex(&line.signature)?,
        })
    };
    let anchors = file.anchors.iter().map(anchor).collect::<Result<_, CliError>>()?;
    let pem = format!("{}\n{}", file.public_key, file.ml_dsa_public_key.unwrap_or_default());
    Ok((ClusterId(cluster), from_pem(pem.as_bytes()).ok_or_else(|| not_a_key(path))?, anchors))
}

fn from_pem(text: &[u8]) -> Option<Keys> {
    let blocks = keycore_files::pem_of_kind(text, keycore_files::Kind::PublicKey).ok()?;
    let ed25519 = AuditKey::from_spki(blocks.first()?)?;
    Some(Keys { ed25519, ml_dsa: blocks.iter().find_map(|spki| MlDsaAuditKey::from_spki(spki)) })
}

fn not_a_key(path: &Path) -> CliError {
    invalid_content(path, "not an Ed25519 public key in PEM, as `hsm audit public-key` writes it")
}

fn invalid_content(path: &Path, problem: impl Into<String>) -> CliError {
    CliError::Content { path: path.to_owned(), problem: problem.into(), advice: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_has_64_engine_numbers() {
        assert_eq!("0".parse::<LogScope>().unwrap().engines(), 0..=63);
        assert_eq!("63".parse::<LogScope>().unwrap().engines(), 4032..=4095);
        assert_eq!("all".parse(), Ok(LogScope::All));
        assert!("64".parse::<LogScope>().unwrap_err().contains("0 to 63"));
    }

    #[test]
    fn a_key_is_read_back_from_pem() {
        let from_pem = |text: &[u8]| from_pem(text).map(|keys| keys.ed25519);
        let pem = to_pem("PUBLIC KEY", &AuditKey([7; 32]).to_spki());
        assert_eq!(from_pem(pem.as_bytes()), Some(AuditKey([7; 32])));
        assert_eq!(
            from_pem(format!("\u{feff}{pem}").replace('\n', "\r\n").as_bytes()),
            Some(AuditKey([7; 32]))
        );
        assert_eq!(from_pem(pem.replace("PUBLIC", "PRIVATE").as_bytes()), None);
        assert_eq!(from_pem(pem.replacen('M', "N", 1).as_bytes()), None);
    }

    /// The output of `hsm audit anchors --output json` is also a valid anchor file.
    #[test]
    fn anchors_are_read_with_or_without_the_json_envelope() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("anchors");
        let public_key = to_pem("PUBLIC KEY", &AuditKey([7; 32]).to_spki());
        let file = AnchorFile {
            cluster: "0a".repeat(16),
            public_key,
            ml_dsa_public_key: None,
            anchors: Vec::new(),
        };
        for text in [json!(file).to_string(), json!({ "error_code": 0, "data": file }).to_string()]
        {
            std::fs::write(&path, text).unwrap();
            assert_eq!(read_anchors(&path).unwrap().0, ClusterId([10; 16]));
        }
        std::fs::write(&path, "REPLICA  RECORD").unwrap();
        assert!(read_anchors(&path).unwrap_err().text().contains("--out FILE"));
    }
}
