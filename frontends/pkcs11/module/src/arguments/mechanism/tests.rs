//! Tests of reading mechanism parameters.

use core::ptr::null_mut;

use cryptoki_sys::{
    CK_PRF_DATA_PARAM, CK_SP800_108_BYTE_ARRAY, CK_SP800_108_KDF_PARAMS, CKG_MGF1_SHA256,
    CKM_AES_CBC, CKM_SHA256_HMAC, CKM_SP800_108_COUNTER_KDF, CKZ_DATA_SPECIFIED,
};
use hsm_pkcs11_core::KdfInput;

use super::super::caller::{Caller, RawBytes};
use super::*;

const ROUNDS: u64 = 20_000;

fn argument<T: Copy>(caller: &mut Caller, kind: CK_ULONG, parameter: &[T]) -> MechanismArgument {
    let mechanism = CK_MECHANISM {
        mechanism: kind,
        pParameter: caller.allocate(parameter).cast(),
        ulParameterLen: size_of_val(parameter) as CK_ULONG,
    };
    let pointer = caller.allocate(&[mechanism]);
    // SAFETY: the test owns all of this memory.
    unsafe { MechanismArgument::from_raw(pointer, ()) }
}

/// Reads a mechanism with this parameter.
fn read<T: Copy>(caller: &mut Caller, kind: CK_ULONG, parameter: &[T]) -> Parameter {
    let read = argument(caller, kind, parameter).read().unwrap();
    assert_eq!(read.kind, kind);
    read.parameter
}

/// Returns the expected parameter, which is unreadable if any of `arguments` is invalid.
fn expected_parameter<const COUNT: usize>(
    arguments: [&RawBytes; COUNT],
    build: impl FnOnce([Vec<u8>; COUNT]) -> Parameter,
) -> Parameter {
    if arguments.iter().any(|argument| argument.value.is_none()) {
        return Parameter::Unreadable;
    }
    build(arguments.map(|argument| argument.value.clone().unwrap()))
}

/// Tries each structure with random pointers and lengths.
#[test]
fn parameters_are_copied_exactly_or_refused() {
    let mut unreadable = 0;
    for seed in 0..ROUNDS {
        let caller = &mut Caller::new(seed);
        let first = caller.bytes();
        let second = caller.bytes();
        let number = caller.number();
        let (found, expected) = match seed % 7 {
            0 => {
                let params = CK_GCM_PARAMS {
                    pIv: first.pointer,
                    ulIvLen: first.length,
                    ulIvBits: number,
                    pAAD: second.pointer,
                    ulAADLen: second.length,
                    ulTagBits: number,
                };
                let expected = expected_parameter([&first, &second], |[iv, aad]| Parameter::Gcm {
                    iv,
                    additional: aad,
                    tag_bits: number,
                });
                (read(caller, CKM_AES_GCM, &[params]), expected)
            }
            1 => {
                let params = CK_RSA_PKCS_OAEP_PARAMS {
                    hashAlg: number,
                    mgf: CKG_MGF1_SHA256,
                    source: CKZ_DATA_SPECIFIED,
                    pSourceData: first.pointer.cast(),
                    ulSourceDataLen: first.length,
                };
                let expected = expected_parameter([&first], |[label]| Parameter::Oaep {
                    hash: number,
                    mask: CKG_MGF1_SHA256,
                    label,
                });
                if number.is_multiple_of(2) {
                    (read(caller, CKM_RSA_PKCS_OAEP, &[params]), expected)
                } else {
                    let oaep = caller.allocate(&[params]);
                    let params =
                        CK_RSA_AES_KEY_WRAP_PARAMS { ulAESKeyBits: 256, pOAEPParams: oaep };
                    (read(caller, CKM_RSA_AES_KEY_WRAP, &[params]), expected)
                }
            }
            2 => {
                let params = CK_ECDH1_DERIVE_PARAMS {
                    kdf: number,
                    ulSharedDataLen: first.length,
                    pSharedData: first.pointer,
                    ulPublicDataLen: second.length,
                    pPublicData: second.pointer,
                };
                let expected = expected_parameter([&first, &second], |[shared, public]| {
                    Parameter::Ecdh { derivation: number, shared, public }
                });
                (read(caller, CKM_ECDH1_DERIVE, &[params]), expected)
            }
            3 => {
                let params = CK_HKDF_PARAMS {
                    bExtract: 1,
                    bExpand: 0,
                    prfHashMechanism: number,
                    ulSaltType: CKF_HKDF_SALT_DATA,
                    pSalt: first.pointer,
                    ulSaltLen: first.length,
                    hSaltKey: 0,
                    pInfo: second.pointer,
                    ulInfoLen: second.length,
                };
                let expected =
                    expected_parameter([&first, &second], |[salt, info]| Parameter::Hkdf {
                        extract: true,
                        expand: false,
                        hash: number,
                        salt: Some(salt),
                        info,
                    });
                (read(caller, CKM_HKDF_DERIVE, &[params]), expected)
            }
            4 => {
                let params = CK_EDDSA_PARAMS {
                    phFlag: 1,
                    ulContextDataLen: first.length,
                    pContextData: first.pointer,
                };
                let expected = expected_parameter([&first], |[context]| Parameter::Context {
                    hashed: true,
                    context,
                });
                (read(caller, CKM_EDDSA, &[params]), expected)
            }
            5 => {
                let params = CK_SIGN_ADDITIONAL_CONTEXT {
                    hedgeVariant: 0,
                    pContext: first.pointer,
                    ulContextLen: first.length,
                };
                let expected = expected_parameter([&first], |[context]| Parameter::Context {
                    hashed: false,
                    context,
                });
                (read(caller, CKM_ML_DSA, &[params]), expected)
            }
            _ => {
                let params = CK_RSA_PKCS_PSS_PARAMS { hashAlg: number, mgf: number, sLen: number };
                let expected = Parameter::Pss { hash: number, mask: number, salt: number };
                (read(caller, CKM_SHA256_RSA_PKCS_PSS, &[params]), expected)
            }
        };
        unreadable += u64::from(expected == Parameter::Unreadable);
        assert_eq!(found, expected, "seed {seed}");
    }
    assert!((ROUNDS / 20..ROUNDS / 2).contains(&unreadable), "{unreadable} of {ROUNDS}");
}

/// The pointers in a structure of the wrong size could be anything, so it must not be read.
#[test]
fn structures_of_the_wrong_size_are_unreadable() {
    let with_structure = [
        (CKM_RSA_PKCS_PSS, size_of::<CK_RSA_PKCS_PSS_PARAMS>()),
        (CKM_RSA_PKCS_OAEP, size_of::<CK_RSA_PKCS_OAEP_PARAMS>()),
        (CKM_RSA_AES_KEY_WRAP, size_of::<CK_RSA_AES_KEY_WRAP_PARAMS>()),
        (CKM_AES_CTR, size_of::<CK_AES_CTR_PARAMS>()),
        (CKM_ECDH1_DERIVE, size_of::<CK_ECDH1_DERIVE_PARAMS>()),
        (CKM_HKDF_DERIVE, size_of::<CK_HKDF_PARAMS>()),
        (CKM_EDDSA, size_of::<CK_EDDSA_PARAMS>()),
        (CKM_ML_DSA, size_of::<CK_SIGN_ADDITIONAL_CONTEXT>()),
        (CKM_SHA256_HMAC_GENERAL, size_of::<CK_ULONG>()),
    ];
    let caller = &mut Caller::new(1);
    for (kind, size) in with_structure {
        for length in (1..100).filter(|length| *length != size) {
            let bytes: Vec<_> = (0..length).map(|_| caller.number() as u8).collect();
            assert_eq!(read(caller, kind, &bytes), Parameter::Unreadable, "{kind:#x}, {length}");
        }
        caller.free_allocations();
    }
}

#[test]
fn unstructured_and_empty_parameters_are_read() {
    let caller = &mut Caller::new(2);
    assert_eq!(read(caller, CKM_AES_CBC, &[7_u8; 16]), Parameter::Bytes(vec![7; 16]));
    assert_eq!(read::<u8>(caller, CKM_SHA256_HMAC, &[]), Parameter::None);
    assert_eq!(read(caller, CKM_SHA256_HMAC_GENERAL, &[9 as CK_ULONG]), Parameter::Number(9));
    let null = CK_MECHANISM { mechanism: CKM_AES_CBC, pParameter: null_mut(), ulParameterLen: 16 };
    // SAFETY: the test owns this memory.
    let null = unsafe { MechanismArgument::from_raw(caller.allocate(&[null]), ()) };
    assert_eq!(null.read().unwrap().parameter, Parameter::Unreadable);
    // SAFETY: NULL is allowed.
    assert!(unsafe { MechanismArgument::from_raw(null_mut(), ()) }.optional().is_none());
}

#[test]
fn kdf_inputs_are_copied_exactly_or_refused() {
    let kind = CKM_SP800_108_COUNTER_KDF;
    for seed in 0..ROUNDS / 10 {
        let caller = &mut Caller::new(seed);
        let arrays = [caller.bytes(), caller.bytes()];
        let parts = arrays.each_ref().map(|array| CK_PRF_DATA_PARAM {
            type_: CK_SP800_108_BYTE_ARRAY,
            pValue: array.pointer.cast(),
            ulValueLen: array.length,
        });
        let params = CK_SP800_108_KDF_PARAMS {
            prfType: CKM_SHA256_HMAC,
            ulNumberOfDataParams: 2,
            pDataParams: caller.allocate(&parts),
            ulAdditionalDerivedKeys: 0,
            pAdditionalDerivedKeys: null_mut(),
        };
        let expected: Option<Vec<_>> =
            arrays.iter().map(|array| array.value.clone().map(KdfInput::Bytes)).collect();
        let found = argument(caller, kind, &[params]).counter_kdf();
        assert_eq!(found.ok().map(|kdf| kdf.unwrap().inputs), expected, "seed {seed}");

        for wrong in [
            &[CK_SP800_108_KDF_PARAMS { ulAdditionalDerivedKeys: 1, ..params }][..],
            &[CK_SP800_108_KDF_PARAMS { ulNumberOfDataParams: 65, ..params }],
            &[CK_SP800_108_KDF_PARAMS { pDataParams: null_mut(), ..params }],
            &[params, params],
        ] {
            assert!(argument(caller, kind, wrong).counter_kdf().is_err(), "seed {seed}");
        }
    }
}

#[test]
fn read_only_iv_buffer_is_refused() {
    static CONSTANT: [u8; 12] = [0; 12];
    let write = |iv: *mut u8| {
        let mut parameter = CK_GCM_PARAMS { pIv: iv, ulIvLen: 12, ..CK_GCM_PARAMS::default() };
        let mechanism = CK_MECHANISM {
            mechanism: CKM_AES_GCM,
            pParameter: (&raw mut parameter).cast(),
            ulParameterLen: size_of::<CK_GCM_PARAMS>() as CK_ULONG,
        };
        MechanismArgument(In(&raw const mechanism)).write_iv(&[7; 12]).map_err(|fault| fault.code)
    };
    let mut variable = [0; 12];
    assert_eq!(write(variable.as_mut_ptr()), Ok(()));
    assert_eq!(variable, [7; 12]);
    assert_eq!(write(CONSTANT.as_ptr().cast_mut()), Err(CKR_MECHANISM_PARAM_INVALID));
}
