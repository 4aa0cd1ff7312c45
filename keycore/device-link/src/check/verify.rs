//! Verifies a signature as strictly as a TLS client does.

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use keycore_wire::SignatureScheme;

use crate::failure::Failure;

pub(super) fn verify(
    spki: &[u8],
    scheme: SignatureScheme,
    message: &[u8],
    signature: &[u8],
) -> Result<(), Failure> {
    const PSS_ADVICE: &str = "; some devices use a longer PSS salt than TLS allows: use ECDSA";
    let (algorithm, advice): (&'static dyn VerificationAlgorithm, _) = match scheme {
        SignatureScheme::EcdsaP256Sha256 => (&signature::ECDSA_P256_SHA256_ASN1, ""),
        SignatureScheme::EcdsaP384Sha384 => (&signature::ECDSA_P384_SHA384_ASN1, ""),
        SignatureScheme::EcdsaP521Sha512 => (&signature::ECDSA_P521_SHA512_ASN1, ""),
        SignatureScheme::RsaPkcs1Sha256 => (&signature::RSA_PKCS1_2048_8192_SHA256, ""),
        SignatureScheme::RsaPkcs1Sha384 => (&signature::RSA_PKCS1_2048_8192_SHA384, ""),
        SignatureScheme::RsaPkcs1Sha512 => (&signature::RSA_PKCS1_2048_8192_SHA512, ""),
        SignatureScheme::RsaPssSha256 => (&signature::RSA_PSS_2048_8192_SHA256, PSS_ADVICE),
        SignatureScheme::RsaPssSha384 => (&signature::RSA_PSS_2048_8192_SHA384, PSS_ADVICE),
        SignatureScheme::RsaPssSha512 => (&signature::RSA_PSS_2048_8192_SHA512, PSS_ADVICE),
        _ => return Err(Failure::Refused("device keys don't support this scheme".into())),
    };
    UnparsedPublicKey::new(algorithm, spki)
        .verify(message, signature)
        .map_err(|_| Failure::Refused(format!("the signature does not verify{advice}")))
}
