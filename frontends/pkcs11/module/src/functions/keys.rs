//! Key generation, wrapping, unwrapping, derivation and encapsulation.

use cryptoki_sys::{CK_OBJECT_HANDLE, CK_SESSION_HANDLE};
use hsm_pkcs11_core::{Fault, Output};

use crate::MODULE;
use crate::arguments::{Attributes, Buffer, Bytes, MechanismArgument, Out};
use crate::export::exported;

exported! {
    /// Generates a secret key.
    fn C_GenerateKey(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        template[count]: Attributes,
        key: Out<CK_OBJECT_HANDLE>,
    ) {
        key.fill(|| MODULE.generate_key(session, &mechanism.read()?, &template.template()?))
    }

    /// Generates a key pair.
    fn C_GenerateKeyPair(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        public_template[public_count]: Attributes,
        private_template[private_count]: Attributes,
        public: Out<CK_OBJECT_HANDLE>,
        private: Out<CK_OBJECT_HANDLE>,
    ) {
        public.check()?;
        private.fill(|| {
            let (public_key, private_key) = MODULE.generate_key_pair(
                session,
                &mechanism.read()?,
                &public_template.template()?,
                &private_template.template()?,
            )?;
            public.fill(|| Ok(public_key))?;
            Ok(private_key)
        })
    }

    /// Wraps a key.
    fn C_WrapKey(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        wrapping: CK_OBJECT_HANDLE,
        key: CK_OBJECT_HANDLE,
        wrapped[length]: Buffer<u8>,
    ) {
        wrapped.fill(|buffer_len| {
            let parsed = mechanism.read()?;
            let bits = mechanism.aes_key_bits();
            let (bytes, iv) = MODULE.wrap_key(session, &parsed, bits, wrapping, key)?;
            let output = Output::for_buffer(bytes, buffer_len);
            // After a length query, the IV must still be zero for the second call.
            if let (Output::Bytes(_), Some(iv)) = (&output, iv) {
                mechanism.write_iv(&iv)?;
            }
            Ok(output)
        })
    }

    /// Unwraps a key.
    fn C_UnwrapKey(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        unwrapping: CK_OBJECT_HANDLE,
        wrapped[length]: Bytes,
        template[count]: Attributes,
        key: Out<CK_OBJECT_HANDLE>,
    ) {
        key.fill(|| {
            let mechanism = mechanism.read()?;
            let template = template.template()?;
            MODULE.unwrap_key(session, &mechanism, unwrapping, wrapped.read()?, &template)
        })
    }

    /// Derives a key. Mechanisms that derive several keys are not supported.
    fn C_DeriveKey(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        base: CK_OBJECT_HANDLE,
        template[count]: Attributes,
        key: Out<CK_OBJECT_HANDLE>,
    ) {
        key.fill(|| {
            let template = template.template()?;
            match mechanism.counter_kdf()? {
                Some(kdf) => MODULE.derive_key_with_counter(session, &kdf, base, &template),
                None => MODULE.derive_key(session, &mechanism.read()?, base, &template),
            }
        })
    }

    /// Generates a secret key and its ciphertext for a public key. A length query creates no key.
    fn C_EncapsulateKey(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        public: CK_OBJECT_HANDLE,
        template[count]: Attributes,
        ciphertext[length]: Buffer<u8>,
        key: Out<CK_OBJECT_HANDLE>,
    ) {
        ciphertext.fill(|buffer_len| {
            let mechanism = mechanism.read()?;
            let template = template.template()?;
            let needed = MODULE.encapsulation_len(session, &mechanism, public)?;
            if buffer_len.is_none_or(|buffer_len| buffer_len < needed) {
                return Ok(Output::Needs(needed));
            }
            key.check()?;
            let (bytes, handle) = MODULE.encapsulate_key(session, &mechanism, public, &template)?;
            key.fill(|| Ok(handle))?;
            Ok(Output::Bytes(bytes))
        })
    }

    /// Recovers the secret key of a ciphertext.
    fn C_DecapsulateKey(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        private: CK_OBJECT_HANDLE,
        template[count]: Attributes,
        ciphertext[length]: Bytes,
        key: Out<CK_OBJECT_HANDLE>,
    ) {
        key.fill(|| {
            let mechanism = mechanism.read()?;
            let template = template.template()?;
            MODULE.decapsulate_key(session, &mechanism, private, ciphertext.read()?, &template)
        })
    }

    /// Not supported.
    fn C_WrapKeyAuthenticated(
        _session: CK_SESSION_HANDLE,
        _mechanism: MechanismArgument,
        _wrapping: CK_OBJECT_HANDLE,
        _key: CK_OBJECT_HANDLE,
        _additional[additional_length]: Bytes,
        _wrapped[length]: Buffer<u8>,
    ) {
        Err::<(), _>(Fault::unsupported("C_WrapKeyAuthenticated"))
    }

    /// Not supported.
    fn C_UnwrapKeyAuthenticated(
        _session: CK_SESSION_HANDLE,
        _mechanism: MechanismArgument,
        _unwrapping: CK_OBJECT_HANDLE,
        _wrapped[length]: Bytes,
        _template[count]: Attributes,
        _additional[additional_length]: Bytes,
        _key: Out<CK_OBJECT_HANDLE>,
    ) {
        Err::<(), _>(Fault::unsupported("C_UnwrapKeyAuthenticated"))
    }
}
