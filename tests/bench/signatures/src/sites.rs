//! Bulk creation of sites, each with a key in the engine and a certificate.

use std::cell::RefCell;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use clap::Args;
use hsm_certs::{ObjectStore, StoredSite};
use keycore_wire::{KeyAlgorithm, KeySelector, PublicKey};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SubjectPublicKeyInfo,
};

use crate::cluster::{client, generate};
use crate::{BenchResult, Engine};

/// The issuer, destination and range of the sites to create.
#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Sites {
    /// Directory for `site-N.example.pem`. Without one, the cluster holds the certificates.
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Directory of the CA's certificate, `sites-ca.pem`, and key. The CA is created if missing.
    #[arg(long)]
    ca: PathBuf,
    #[arg(long)]
    from: u64,
    #[arg(long)]
    to: u64,
    /// Connections to the engine, each generating one key at a time.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=64))]
    connections: u64,
}

/// Creates keys and certificates for the sites with the numbers from `from` to `to`, exclusive.
pub(crate) fn create(engine: &Engine, sites: &Sites) -> BenchResult<()> {
    let ca = load_ca(&sites.ca)?;
    let per_connection = (sites.to.saturating_sub(sites.from)).div_ceil(sites.connections).max(1);
    std::thread::scope(|scope| {
        let parts = (0..sites.connections).map(|part| {
            let end = |part: u64| (sites.from + part * per_connection).min(sites.to);
            let numbers = end(part)..end(part + 1);
            let ca = &ca;
            // The error is converted to text, which can be sent between threads.
            scope.spawn(move || {
                create_range(engine, sites.directory.as_deref(), numbers, ca)
                    .map_err(|error| error.to_string())
            })
        });
        // All threads must be started before waiting for the first one.
        let parts: Vec<_> = parts.collect();
        for part in parts {
            part.join().map_err(|_| "a thread panicked")??;
        }
        Ok(())
    })
}

fn create_range(
    engine: &Engine,
    directory: Option<&Path>,
    numbers: Range<u64>,
    ca: &Issuer<'_, KeyPair>,
) -> BenchResult<()> {
    if numbers.is_empty() {
        return Ok(());
    }
    let mut client = RefCell::new(client(engine)?);
    for number in numbers {
        let info = generate(client.get_mut(), KeyAlgorithm::P256, &format!("site-{number:07}"))?;
        let public = client.get_mut().call(&PublicKey { key: KeySelector::Id(info.id) })?;
        let key = SubjectPublicKeyInfo::from_der(&public.spki)?;
        let name = format!("site-{number}.example");
        let certificate = CertificateParams::new(vec![name.clone()])?.signed_by(&key, ca)?;
        if let Some(directory) = directory {
            fs::write(directory.join(name + ".pem"), certificate.pem())?;
        } else {
            let chain = vec![certificate.der().to_vec()];
            client.add(&StoredSite::new(name.parse()?, chain, None).content()?)?;
        }
    }
    Ok(())
}

/// Loads or creates the CA in `directory`. Its key is not a secret.
fn load_ca(directory: &Path) -> BenchResult<Issuer<'static, KeyPair>> {
    let key_file = directory.join("sites-ca.key");
    let mut params = CertificateParams::new(Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "CA of the benchmark's sites");
    if let Ok(der) = fs::read(&key_file) {
        return Ok(Issuer::new(params, KeyPair::try_from(der)?));
    }
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    fs::write(directory.join("sites-ca.pem"), params.self_signed(&key)?.pem())?;
    fs::write(&key_file, key.serialize_der())?;
    Ok(Issuer::new(params, key))
}
