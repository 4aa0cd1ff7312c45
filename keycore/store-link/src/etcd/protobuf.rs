//! Protobuf's wire format, as far as etcd's messages need it.

/// A message that is being written.
#[derive(Default)]
pub(super) struct Message(Vec<u8>);

/// The value of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Value<'a> {
    /// An integer of any type.
    Number(u64),
    /// Bytes, a string or a nested message.
    Bytes(&'a [u8]),
}

/// The bytes are not a valid message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DecodeError;

impl Message {
    /// Writes a number, even if it is 0: within a `oneof`, its presence selects the field.
    pub(super) fn number(&mut self, field: u32, value: u64) {
        self.varint(u64::from(field << 3));
        self.varint(value);
    }

    /// Writes bytes or a string, even if it is empty.
    pub(super) fn bytes(&mut self, field: u32, value: &[u8]) {
        self.varint(u64::from(field << 3 | 2));
        self.varint(value.len() as u64);
        self.0.extend_from_slice(value);
    }

    /// Writes a message.
    pub(super) fn message(&mut self, field: u32, write: impl FnOnce(&mut Self)) {
        let mut inner = Self::default();
        write(&mut inner);
        self.bytes(field, &inner.0);
    }

    /// Returns the encoded length so far.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The message.
    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }
}

/// Calls `visit` with the number and the value of each field.
pub(super) fn read<'a>(
    mut message: &'a [u8],
    mut visit: impl FnMut(u64, Value<'a>) -> Result<(), DecodeError>,
) -> Result<(), DecodeError> {
    while !message.is_empty() {
        let key = varint(&mut message)?;
        let value = match key & 7 {
            0 => Value::Number(varint(&mut message)?),
            1 => Value::Number(u64::from_le_bytes(array(&mut message)?)),
            2 => {
                let length = usize::try_from(varint(&mut message)?).map_err(|_| DecodeError)?;
                let (bytes, rest) = message.split_at_checked(length).ok_or(DecodeError)?;
                message = rest;
                Value::Bytes(bytes)
            }
            5 => Value::Number(u32::from_le_bytes(array(&mut message)?).into()),
            _ => return Err(DecodeError),
        };
        visit(key >> 3, value)?;
    }
    Ok(())
}

fn varint(message: &mut &[u8]) -> Result<u64, DecodeError> {
    let mut value = 0_u64;
    for shift in (0..64).step_by(7) {
        let [byte] = array(message)?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(DecodeError)
}

fn array<const LENGTH: usize>(message: &mut &[u8]) -> Result<[u8; LENGTH], DecodeError> {
    let (&bytes, rest) = message.split_first_chunk().ok_or(DecodeError)?;
    *message = rest;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_round_trips() {
        let mut message = Message::default();
        message.number(1, 0);
        message.number(2, u64::MAX);
        message.message(64, |inner| inner.bytes(7, b"x"));
        let mut bytes = message.into_bytes();
        assert_eq!(bytes[bytes.len() - 6..], [0x82, 0x04, 3, 0x3a, 1, b'x']);
        // Types that etcd does not use, but may.
        bytes.extend([0x19, 1, 0, 0, 0, 0, 0, 0, 0, 0x25, 2, 0, 0, 0]);
        let mut fields = Vec::new();
        let result = read(&bytes, |field, value| {
            fields.push((field, value));
            Ok(())
        });
        assert_eq!(result, Ok(()));
        let inner = Value::Bytes(&[0x3a, 1, b'x']);
        let numbers = [(1, 0), (2, u64::MAX), (3, 1), (4, 2)].map(|(n, v)| (n, Value::Number(v)));
        assert_eq!(fields, [numbers[0], numbers[1], (64, inner), numbers[2], numbers[3]]);
    }

    #[test]
    fn invalid_bytes_are_rejected() {
        for junk in [&[0x08][..], &[0x0a, 5, 1], &[0x0b], &[0xff; 12], &[0x19, 1]] {
            assert_eq!(read(junk, |_, _| Ok(())), Err(DecodeError), "{junk:?}");
        }
    }
}
