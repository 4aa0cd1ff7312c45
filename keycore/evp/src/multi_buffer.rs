//! The calls into Intel's multi-buffer library, which computes up to eight signatures at once.
//!
//! Numbers are passed as little-endian 64-bit limbs, and digests and signatures as big-endian
//! bytes. The library leaves intermediate values behind, so each call is followed by wiping its
//! work area and the stack.

use core::error::Error as _;
use core::ffi::{c_int, c_void};
use core::ptr;

use keycore_wire::WipedVec;
use libloading::Library;

use crate::error::Failed;

/// The maximum number of signatures in a batch.
pub const MAX_LANES: usize = 8;

/// The library's names, newest first. The functions below are the same in these versions.
const NAMES: [&str; 3] = ["libcrypto_mb.so.13", "libcrypto_mb.so.12", "libcrypto_mb.so.11"];

/// The length of P-384's numbers, in bytes.
pub(crate) const P384_LEN: usize = 48;

/// The bytes of stack that are wiped after a call. The library uses a quarter of that.
const STACK_LEN: usize = 64 * 1024;

/// One pointer for each lane. It is null for an unused lane.
type Inputs<T> = *const [*const T; MAX_LANES];
type Outputs = *const [*mut u8; MAX_LANES];

/// Four bits for each lane, which are zero after a success.
type Status = u32;

type EcdsaSign =
    unsafe extern "C" fn(Outputs, Outputs, Inputs<u8>, Inputs<u64>, Inputs<u64>, *mut u8) -> Status;
type RsaMethod = unsafe extern "C" fn(c_int) -> *const c_void;
type RsaWorkLen = unsafe extern "C" fn(*const c_void) -> c_int;
type RsaPrivate = unsafe extern "C" fn(
    Inputs<u8>,
    Outputs,
    Inputs<u64>,
    Inputs<u64>,
    Inputs<u64>,
    Inputs<u64>,
    Inputs<u64>,
    c_int,
    *const c_void,
    *mut u8,
) -> Status;

/// The loaded library.
pub struct MultiBuffer {
    name: &'static str,
    ecdsa_sign: EcdsaSign,
    rsa_method: RsaMethod,
    rsa_work_len: RsaWorkLen,
    rsa_private: RsaPrivate,
    /// Keeps the functions above valid.
    _library: Library,
}

/// The reason why signatures are not batched.
#[derive(Debug, thiserror::Error)]
pub enum BatchUnavailable {
    /// Only the validated module may sign.
    #[error("this is the FIPS build")]
    Fips,
    /// The library would not run, or not faster.
    #[error("the processor lacks AVX-512 IFMA")]
    Processor,
    /// The dynamic linker has found no file.
    #[error("libcrypto_mb is not installed (Debian 13: libcrypto-mb11)")]
    NotInstalled,
    /// The dynamic linker has refused a file, with this message.
    #[error("libcrypto_mb can't be loaded ({0}); reinstall it")]
    NotLoaded(String),
    /// The library has failed a known-answer test.
    #[error("{0} gives wrong answers; reinstall it")]
    WrongAnswer(&'static str),
}

/// The inputs of one ECDSA signature.
pub(crate) struct EcdsaLane<'a> {
    pub(crate) digest: &'a [u8; P384_LEN],
    pub(crate) nonce: &'a [u64],
    pub(crate) key: &'a [u64],
}

/// The inputs of one RSA private-key operation.
pub(crate) struct RsaLane<'a> {
    /// As long as the modulus.
    pub(crate) padded: &'a [u8],
    /// p, q, dP, dQ and qInv (RFC 8017, section 3.2), each half as long as the modulus.
    pub(crate) key: [&'a [u64]; 5],
}

impl MultiBuffer {
    /// Whether this processor has the instructions that make the library fast.
    pub fn is_supported() -> bool {
        cfg_select! {
            target_arch = "x86_64" => is_x86_feature_detected!("avx512ifma"),
            _ => false,
        }
    }

    /// Loads the system's copy of the library. A damaged file can crash the process, here or in a
    /// later call.
    pub(crate) fn open() -> Result<Self, BatchUnavailable> {
        if !Self::is_supported() {
            return Err(BatchUnavailable::Processor);
        }
        let mut reason = BatchUnavailable::NotInstalled;
        for name in NAMES {
            let error = match Self::open_named(name) {
                Ok(library) => return Ok(library),
                Err(error) => error,
            };
            // The linker gives no error code. Once it has found a file, it reports that file's
            // path, or a dependency, instead of the name.
            let message = error.source().unwrap_or(&error).to_string();
            if !message.starts_with(name) {
                reason = BatchUnavailable::NotLoaded(message);
            }
        }
        Err(reason)
    }

    fn open_named(name: &'static str) -> Result<Self, libloading::Error> {
        // SAFETY: the library's initializers have no preconditions, and the types are those of its
        // headers `ec_nistp384.h` and `rsa.h`.
        unsafe {
            let library = Library::new(name)?;
            Ok(Self {
                name,
                ecdsa_sign: *library.get("mbx_nistp384_ecdsa_sign_mb8")?,
                rsa_method: *library.get("mbx_RSA_private_crt_Method")?,
                rsa_work_len: *library.get("mbx_RSA_Method_BufSize")?,
                rsa_private: *library.get("mbx_rsa_private_crt_mb8")?,
                _library: library,
            })
        }
    }

    /// The file name by which the library was found.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns r and s of each lane.
    ///
    /// # Panics
    ///
    /// If a nonce or a key does not have [`P384_LEN`] bytes.
    pub(crate) fn sign_p384(
        &self,
        lanes: &[EcdsaLane<'_>],
    ) -> Vec<Result<[[u8; P384_LEN]; 2], Failed>> {
        for lane in lanes {
            assert_eq!([lane.nonce, lane.key].map(size_of_val), [P384_LEN; 2]);
        }
        let mut signatures = vec![[[0; P384_LEN]; 2]; lanes.len()];
        let [mut r, mut s] = [[ptr::null_mut(); MAX_LANES]; 2];
        for (index, [lane_r, lane_s]) in signatures.iter_mut().enumerate() {
            r[index] = lane_r.as_mut_ptr();
            s[index] = lane_s.as_mut_ptr();
        }
        let digests = pointers(lanes, |lane| lane.digest.as_ptr());
        let nonces = pointers(lanes, |lane| lane.nonce.as_ptr());
        let keys = pointers(lanes, |lane| lane.key.as_ptr());
        // SAFETY: each pointer is null or has the length of the curve's numbers. This function
        // needs no work area.
        let status =
            unsafe { (self.ecdsa_sign)(&r, &s, &digests, &nonces, &keys, ptr::null_mut()) };
        zeroize::zeroize_stack::<STACK_LEN>();
        results(status, signatures)
    }

    /// Returns the unverified signature of each lane. A wrong one reveals the key.
    ///
    /// # Panics
    ///
    /// If an input does not have the length that `bits` requires.
    pub(crate) fn sign_rsa(
        &self,
        bits: u16,
        lanes: &[RsaLane<'_>],
    ) -> Vec<Result<WipedVec, Failed>> {
        let length = usize::from(bits / 8);
        for lane in lanes {
            assert_eq!(lane.padded.len(), length);
            assert!(lane.key.iter().all(|number| size_of_val(*number) == length / 2));
        }
        let mut signatures = vec![WipedVec::from(vec![0; length]); lanes.len()];
        let mut outputs = [ptr::null_mut(); MAX_LANES];
        for (index, signature) in signatures.iter_mut().enumerate() {
            outputs[index] = signature.as_mut_ptr();
        }
        let padded = pointers(lanes, |lane| lane.padded.as_ptr());
        let [p, q, dp, dq, q_inv] =
            core::array::from_fn(|index| pointers(lanes, |lane| lane.key[index].as_ptr()));
        // SAFETY: the first function accepts any number, and the second also a null pointer.
        let (method, work_len) = unsafe {
            let method = (self.rsa_method)(bits.into());
            (method, (self.rsa_work_len)(method))
        };
        let Ok(work_len @ 1..) = usize::try_from(work_len) else {
            return results(Status::MAX, signatures);
        };
        let mut work_area = WipedVec::from(vec![0; work_len]);
        let work = work_area.as_mut_ptr();
        let bits = bits.into();
        // SAFETY: each pointer is null or has the length that was checked above. The work area has
        // the length that the method requires, which includes its alignment.
        let status = unsafe {
            (self.rsa_private)(&padded, &outputs, &p, &q, &dp, &dq, &q_inv, bits, method, work)
        };
        zeroize::zeroize_stack::<STACK_LEN>();
        results(status, signatures)
    }
}

fn pointers<L, T>(lanes: &[L], select: impl Fn(&L) -> *const T) -> [*const T; MAX_LANES] {
    core::array::from_fn(|index| lanes.get(index).map_or(ptr::null(), &select))
}

fn results<T>(status: Status, outputs: Vec<T>) -> Vec<Result<T, Failed>> {
    let check =
        |(lane, output)| if (status >> (4 * lane)) & 0xf == 0 { Ok(output) } else { Err(Failed) };
    outputs.into_iter().enumerate().map(check).collect()
}
