//! Lists of algorithms and of keys: memory that callers keep until `NCryptFreeBuffer`.

#![allow(unsafe_code, reason = "it owns memory that callers point into")]

use core::ffi::c_void;
use std::collections::BTreeMap;
use std::sync::Mutex;

use windows_sys::Win32::Foundation::NTE_NO_MORE_ITEMS;
use windows_sys::Win32::Security::Cryptography::{
    AT_KEYEXCHANGE, AT_SIGNATURE, NCRYPT_MACHINE_KEY_FLAG, NCryptAlgorithmName, NCryptKeyName,
};

use crate::algorithm::Algorithm;
use crate::failure::{Failure, Result};
use crate::key_pair::KeyPair;
use crate::lock::lock;
use crate::token::check_caller;

/// What callers have, by its address. So a pointer that is not from here is refused.
static BUFFERS: Mutex<BTreeMap<usize, Buffer>> = Mutex::new(BTreeMap::new());

struct Buffer {
    /// Structures, and behind them the texts that they point to. Words, for the alignment.
    _memory: Vec<usize>,
    /// For the state of an enumeration: the keys that are still to come.
    left: Option<std::vec::IntoIter<KeyPair>>,
}

/// `NCryptEnumAlgorithms`: those with one of these operations, or all for 0.
pub(crate) fn algorithms(wanted: u32) -> (u32, *mut NCryptAlgorithmName) {
    let has_operation = |it: &Algorithm| wanted == 0 || it.class_and_operations().1 & wanted != 0;
    let all: Vec<_> = Algorithm::all().filter(has_operation).collect();
    let names: Vec<_> = all.iter().map(|algorithm| algorithm.name()).collect();
    let list = allocate(all.len(), &names, None, |at, texts| {
        let (class, operations) = all[at].class_and_operations();
        NCryptAlgorithmName {
            pszName: texts[at],
            dwClass: class,
            dwAlgOperations: operations,
            dwFlags: 0,
        }
    });
    (all.len() as u32, list)
}

/// Begins `NCryptEnumKeys`. Returns its state, which has the keys of this moment.
pub(crate) fn keys() -> Result<*mut c_void> {
    check_caller()?;
    Ok(allocate(0, &[], Some(KeyPair::all()?.into_iter()), |_, _| 0_usize).cast())
}

/// Goes on with `NCryptEnumKeys`.
pub(crate) fn next_key(state: *mut c_void, flags: u32) -> Result<*mut NCryptKeyName> {
    let next = lock(&BUFFERS).get_mut(&state.addr()).and_then(|it| Some(it.left.as_mut()?.next()));
    let key = next
        .ok_or_else(|| Failure::parameter("invalid enumeration state"))?
        .ok_or_else(|| Failure::expected(NTE_NO_MORE_ITEMS, "all keys were listed"))?;
    Ok(allocate(1, &[&key.name, key.algorithm.name()], None, |_, texts| NCryptKeyName {
        pszName: texts[0],
        pszAlgid: texts[1],
        dwLegacyKeySpec: match key.algorithm {
            Algorithm::Rsa { .. } if key.decrypts => AT_KEYEXCHANGE,
            Algorithm::Rsa { .. } => AT_SIGNATURE,
            Algorithm::Ecdsa(_) => 0,
        },
        dwFlags: flags & NCRYPT_MACHINE_KEY_FLAG,
    }))
}

/// `NCryptFreeBuffer`.
pub(crate) fn free(buffer: *mut c_void) -> Result<()> {
    let freed = lock(&BUFFERS).remove(&buffer.addr());
    if freed.is_none() && !buffer.is_null() {
        return Err(Failure::parameter("the buffer is not from this provider, or was freed"));
    }
    Ok(())
}

/// Makes one block of `count` structures and their texts. `make` gets the places of the texts.
fn allocate<T: Copy>(
    count: usize,
    texts: &[&str],
    left: Option<std::vec::IntoIter<KeyPair>>,
    make: impl Fn(usize, &[*mut u16]) -> T,
) -> *mut T {
    const { assert!(align_of::<T>() == align_of::<usize>()) };
    let texts: Vec<Vec<u16>> =
        texts.iter().map(|it| it.encode_utf16().chain([0]).collect()).collect();
    let bytes = count * size_of::<T>() + 2 * texts.iter().map(Vec::len).sum::<usize>();
    // Never empty, so that each block has an address of its own.
    let mut memory = vec![0_usize; bytes / size_of::<usize>() + 1];
    let first = memory.as_mut_ptr().cast::<T>();
    // SAFETY: the block has room for the structures and then the texts, and is aligned for both.
    // Moving the vector does not move its content.
    unsafe {
        let mut next = first.add(count).cast::<u16>();
        let mut places = Vec::new();
        for text in &texts {
            next.copy_from_nonoverlapping(text.as_ptr(), text.len());
            places.push(next);
            next = next.add(text.len());
        }
        for at in 0..count {
            first.add(at).write(make(at, &places));
        }
    }
    lock(&BUFFERS).insert(first.addr(), Buffer { _memory: memory, left });
    first
}
