//! The values of `--key-type`, for the TLS keys of engines and of their clients.

use clap::ValueEnum;
use hsm_certs::ClientKeyType;
use keycore_wire::KeyAlgorithm;

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum TlsKeyType {
    #[value(name = "ml-dsa-87")]
    MlDsa87,
    P384,
    P256,
}

impl From<TlsKeyType> for KeyAlgorithm {
    fn from(key_type: TlsKeyType) -> Self {
        match key_type {
            TlsKeyType::MlDsa87 => Self::MlDsa87,
            TlsKeyType::P384 => Self::P384,
            TlsKeyType::P256 => Self::P256,
        }
    }
}

impl From<TlsKeyType> for ClientKeyType {
    fn from(key_type: TlsKeyType) -> Self {
        match key_type {
            TlsKeyType::MlDsa87 => Self::MlDsa87,
            TlsKeyType::P384 => Self::P384,
            TlsKeyType::P256 => Self::P256,
        }
    }
}
