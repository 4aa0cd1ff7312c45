//! Tests of reading and filling in `CK_ATTRIBUTE` arrays.

use core::ptr::null_mut;

use cryptoki_sys::{
    CKA_CLASS, CKA_ENCRYPT, CKA_ID, CKA_LABEL, CKA_SIGN, CKA_VALUE, CKA_WRAP_TEMPLATE,
    CKR_ARGUMENTS_BAD, CKR_OK,
};

use super::super::caller::Caller;
use super::*;

const ROUNDS: u64 = 5000;

fn code(result: Result<impl Sized>) -> CK_RV {
    result.err().map_or(CKR_OK, |fault| fault.code)
}

fn argument(first: *mut CK_ATTRIBUTE, count: usize) -> Attributes {
    // SAFETY: each test passes memory that it owns.
    unsafe { Attributes::from_raw(first, count as CK_ULONG) }
}

fn attribute(kind: CK_ATTRIBUTE_TYPE, value: &mut [u8]) -> CK_ATTRIBUTE {
    CK_ATTRIBUTE {
        type_: kind,
        pValue: value.as_mut_ptr().cast(),
        ulValueLen: value.len() as CK_ULONG,
    }
}

#[test]
fn templates_are_copied_exactly_or_refused() {
    let mut refused = 0;
    for seed in 0..ROUNDS {
        let mut caller = Caller::new(seed);
        let mut expected = Some(Vec::new());
        let structures: Vec<_> = (0..caller.below(12))
            .map(|_| {
                let kind = caller.number();
                let raw = caller.bytes();
                expected = expected.take().zip(raw.value).map(|(mut before, value)| {
                    before.push((kind, value));
                    before
                });
                CK_ATTRIBUTE { type_: kind, pValue: raw.pointer.cast(), ulValueLen: raw.length }
            })
            .collect();
        let template = argument(caller.allocate(&structures), structures.len()).template();
        let Some(expected) = expected else {
            refused += 1;
            assert_eq!(code(template), CKR_ATTRIBUTE_VALUE_INVALID, "seed {seed}");
            continue;
        };
        let template = template.ok().unwrap();
        let found = template.attributes().iter().map(|found| (found.kind, found.value.to_vec()));
        assert_eq!(found.collect::<Vec<_>>(), expected, "seed {seed}");
    }
    assert!((ROUNDS / 10..ROUNDS * 9 / 10).contains(&refused), "{refused} of {ROUNDS}");
}

#[test]
fn results_do_not_overrun_their_buffers() {
    for seed in 0..ROUNDS {
        let mut caller = Caller::new(seed);
        let count = caller.below(6);
        let mut buffers = vec![[0xaa_u8; 40]; count];
        let buffer_lens: Vec<_> = (0..count).map(|_| caller.below(33)).collect();
        let structures: Vec<_> = buffers
            .iter_mut()
            .zip(&buffer_lens)
            .map(|(buffer, buffer_len)| attribute(CKA_VALUE, &mut buffer[..*buffer_len]))
            .collect();
        let answers: Vec<_> = (0..count)
            .map(|_| match caller.below(8) {
                0 => AttributeAnswer::Sensitive,
                1 => AttributeAnswer::Unknown,
                _ => AttributeAnswer::Value(vec![0xbb; caller.below(33)]),
            })
            .collect();
        let pointer = caller.allocate(&structures);
        let status = code(argument(pointer, count).write_answers(&answers));

        let mut all_written = true;
        for (index, answer) in answers.iter().enumerate() {
            // SAFETY: a structure was copied to this address.
            let length = unsafe { pointer.wrapping_add(index).read_unaligned() }.ulValueLen;
            let written = match answer {
                AttributeAnswer::Value(value) if value.len() <= buffer_lens[index] => value.len(),
                _ => 0,
            };
            let buffer_len = buffer_lens[index];
            let fits = matches!(answer, AttributeAnswer::Value(value) if value.len() <= buffer_len);
            all_written &= fits;
            let expected = if fits { written as CK_ULONG } else { CK_UNAVAILABLE_INFORMATION };
            assert_eq!(length, expected, "seed {seed}");
            assert!(buffers[index][..written].iter().all(|byte| *byte == 0xbb), "seed {seed}");
            assert!(buffers[index][written..].iter().all(|byte| *byte == 0xaa), "seed {seed}");
        }
        assert_eq!(status == CKR_OK, all_written, "seed {seed}");
    }
}

/// A client that requests ten attributes at once needs those that exist.
#[test]
fn an_unknown_attribute_does_not_affect_the_others() {
    let mut id = [0; 4];
    let mut value = [0; 4];
    let mut label = [0; 1];
    let mut template = [
        attribute(CKA_CLASS, &mut []),
        attribute(CKA_VALUE, &mut value),
        attribute(CKA_LABEL, &mut label),
        attribute(CKA_ID, &mut id),
    ];
    let mut answer = |answers: &[AttributeAnswer]| {
        let code = code(argument(template.as_mut_ptr(), template.len()).write_answers(answers));
        (code, template.map(|attribute| attribute.ulValueLen))
    };
    let long = || AttributeAnswer::Value(vec![1, 2, 3]);
    let none = CK_UNAVAILABLE_INFORMATION;
    assert_eq!(
        answer(&[AttributeAnswer::Unknown, AttributeAnswer::Sensitive, long(), long()]),
        (CKR_ATTRIBUTE_SENSITIVE, [none, none, none, 3])
    );
    assert_eq!(id, [1, 2, 3, 0]);
}

#[test]
fn null_pointer_is_a_length_query() {
    let mut template =
        [CK_ATTRIBUTE { type_: CKA_ID, pValue: null_mut(), ulValueLen: CK_ULONG::MAX }];
    let answers = [AttributeAnswer::Value(vec![0; 20])];
    assert_eq!(code(argument(template.as_mut_ptr(), 1).write_answers(&answers)), CKR_OK);
    assert_eq!(template[0].ulValueLen, 20);
}

#[test]
fn implausible_templates_are_refused() {
    assert_eq!(code(argument(null_mut(), 1).template()), CKR_ARGUMENTS_BAD);
    assert_eq!(code(argument(null_mut(), 0).template()), CKR_OK);
    let mut one = [attribute(CKA_ID, &mut [])];
    for count in [usize::MAX, 1 << 40, MAX_ATTRIBUTES + 1] {
        assert_eq!(code(argument(one.as_mut_ptr(), count).kinds()), CKR_ARGUMENTS_BAD, "{count}");
    }
}

/// `CKA_WRAP_TEMPLATE` is itself a template.
#[test]
fn a_nested_template_round_trips() {
    let size = size_of::<CK_ATTRIBUTE>() as CK_ULONG;
    let mut inner = [attribute(CKA_SIGN, &mut [1]), attribute(CKA_ENCRYPT, &mut [0])];
    let mut outer = [CK_ATTRIBUTE {
        type_: CKA_WRAP_TEMPLATE,
        pValue: inner.as_mut_ptr().cast(),
        ulValueLen: 2 * size,
    }];
    let read = argument(outer.as_mut_ptr(), 1).template().ok().unwrap();
    let value = read.bytes(CKA_WRAP_TEMPLATE).unwrap().to_vec();
    let nested = Template::from_bytes(&value).unwrap();
    assert!(nested == Template::default().with_flag(CKA_SIGN, true).with_flag(CKA_ENCRYPT, false));

    // The caller queries the number of attributes, then their lengths, then their values.
    let answers = [AttributeAnswer::Value(value)];
    outer[0].pValue = null_mut();
    assert_eq!(code(argument(outer.as_mut_ptr(), 1).write_answers(&answers)), CKR_OK);
    assert_eq!(outer[0].ulValueLen, 2 * size);
    let mut values = [[9_u8; 1]; 2];
    let mut inner = [CK_ATTRIBUTE { type_: 0, pValue: null_mut(), ulValueLen: 0 }; 2];
    outer[0].pValue = inner.as_mut_ptr().cast();
    assert_eq!(code(argument(outer.as_mut_ptr(), 1).write_answers(&answers)), CKR_OK);
    assert_eq!(
        inner.map(|inner| (inner.type_, inner.ulValueLen)),
        [(CKA_SIGN, 1), (CKA_ENCRYPT, 1)]
    );
    for (inner, value) in inner.iter_mut().zip(&mut values) {
        inner.pValue = value.as_mut_ptr().cast();
    }
    assert_eq!(code(argument(outer.as_mut_ptr(), 1).write_answers(&answers)), CKR_OK);
    assert_eq!(values, [[1], [0]]);
    // SAFETY: the second structure of the template.
    unsafe { (*outer[0].pValue.cast::<CK_ATTRIBUTE>().wrapping_add(1)).ulValueLen = 0 };
    assert_eq!(code(argument(outer.as_mut_ptr(), 1).write_answers(&answers)), CKR_BUFFER_TOO_SMALL);

    outer[0].ulValueLen = size + 1;
    assert_eq!(code(argument(outer.as_mut_ptr(), 1).template()), CKR_ATTRIBUTE_VALUE_INVALID);
}

/// Unlimited recursion would never terminate.
#[test]
fn a_template_that_contains_itself_is_read_once() {
    let mut recursive = [attribute(CKA_WRAP_TEMPLATE, &mut [])];
    recursive[0].pValue = recursive.as_mut_ptr().cast();
    recursive[0].ulValueLen = size_of::<CK_ATTRIBUTE>() as CK_ULONG;
    assert_eq!(code(argument(recursive.as_mut_ptr(), 1).template()), CKR_OK);
}
