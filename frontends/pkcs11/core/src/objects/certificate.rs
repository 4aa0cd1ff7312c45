//! Extracts the fields of an X.509 certificate that are PKCS#11 attributes.

use keycore_wire::der::{CONTEXT_0, INTEGER, NotDer, Reader, SEQUENCE};

/// Parts of a certificate (RFC 5280, section 4.1), each with its tag and length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Certificate<'a> {
    pub(crate) serial: &'a [u8],
    pub(crate) issuer: &'a [u8],
    pub(crate) subject: &'a [u8],
    pub(crate) spki: &'a [u8],
}

impl<'a> Certificate<'a> {
    /// Reads a certificate in DER.
    pub(crate) fn read(der: &'a [u8]) -> Result<Self, NotDer> {
        let mut outer = Reader::new(der);
        let mut certificate = Reader::new(outer.take(SEQUENCE)?);
        outer.end()?;
        let mut fields = Reader::new(certificate.take(SEQUENCE)?);
        if fields.next_tag() == Some(CONTEXT_0) {
            fields.take(CONTEXT_0)?;
        }
        let (serial, _) = fields.take_with_encoding(INTEGER)?;
        let _algorithm = fields.take(SEQUENCE)?;
        let (issuer, _) = fields.take_with_encoding(SEQUENCE)?;
        let _validity = fields.take(SEQUENCE)?;
        let (subject, _) = fields.take_with_encoding(SEQUENCE)?;
        let (spki, _) = fields.take_with_encoding(SEQUENCE)?;
        Ok(Self { serial, issuer, subject, spki })
    }
}
