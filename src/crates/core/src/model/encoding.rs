//! Decodes text files in the encodings in which editors commonly save them.

use std::borrow::Cow;

const UTF8_MARK: &[u8] = b"\xEF\xBB\xBF";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    #[error("the file looks like UTF-16 but cannot be decoded: save it as UTF-8")]
    Utf16,
    #[error("line {line} is not UTF-8: save the file as UTF-8")]
    NotUtf8 { line: usize },
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark. The byte-order mark is removed.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    let units = |from_bytes: fn([u8; 2]) -> u16| bytes[2..].as_chunks::<2>().0.iter().copied().map(from_bytes);
    let utf16: Vec<u16> = match bytes {
        [0xFF, 0xFE, ..] => units(u16::from_le_bytes).collect(),
        [0xFE, 0xFF, ..] => units(u16::from_be_bytes).collect(),
        // Text never begins with a NUL, so this byte is half of a UTF-16 character.
        [0, _, ..] | [_, 0, ..] => return Err(EncodingError::Utf16),
        _ => return utf8(bytes.strip_prefix(UTF8_MARK).unwrap_or(bytes)).map(Cow::Borrowed),
    };
    match String::from_utf16(&utf16) {
        Ok(text) if bytes.len().is_multiple_of(2) => Ok(Cow::Owned(text)),
        _ => Err(EncodingError::Utf16),
    }
}

fn utf8(bytes: &[u8]) -> Result<&str, EncodingError> {
    std::str::from_utf8(bytes).map_err(|e| {
        let before = &bytes[..e.valid_up_to()];
        EncodingError::NotUtf8 { line: 1 + before.iter().filter(|b| **b == b'\n').count() }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding_and_is_removed() {
        let utf16 = |mark: [u8; 2], bytes: fn(u16) -> [u8; 2]| {
            mark.into_iter().chain("Zürich 🏢\n".encode_utf16().flat_map(bytes)).collect::<Vec<u8>>()
        };
        let (little, big) = (utf16([0xFF, 0xFE], u16::to_le_bytes), utf16([0xFE, 0xFF], u16::to_be_bytes));
        for bytes in ["Zürich 🏢\n".as_bytes(), "\u{feff}Zürich 🏢\n".as_bytes(), &little, &big] {
            assert_eq!(decode(bytes).unwrap(), "Zürich 🏢\n");
        }
        assert_eq!(decode(&little[..little.len() - 1]), Err(EncodingError::Utf16));
        assert_eq!(decode(&little[2..]), Err(EncodingError::Utf16), "no byte-order mark");
        assert_eq!(decode(b"\xFF\xFE\x00\xD8"), Err(EncodingError::Utf16), "an unpaired surrogate");
        assert_eq!(decode(b""), Ok("".into()));
    }

    #[test]
    fn other_encodings_are_rejected_with_the_line_number() {
        assert_eq!(decode(b"a\nZ\xFCrich"), Err(EncodingError::NotUtf8 { line: 2 }));
    }
}
