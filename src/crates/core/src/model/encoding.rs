//! Decodes text files in the encodings in which editors commonly save them.

use std::borrow::Cow;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not {encoding}: save the file as UTF-8")]
pub struct EncodingError {
    line: usize,
    encoding: &'static str,
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark. The byte-order mark is removed.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        let readable = text.chars().take_while(|c| *c != char::REPLACEMENT_CHARACTER);
        return Err(EncodingError { line: 1 + readable.filter(|c| *c == '\n').count(), encoding: encoding.name() });
    }
    Ok(text)
}

/// Decodes like [`decode`], and replaces what is malformed. It serves text of which only a part is needed.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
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
        assert_eq!(decode(&little[..little.len() - 1]), Err(EncodingError { line: 1, encoding: "UTF-16LE" }));
        assert!(decode(&little[2..]).is_err(), "no byte-order mark");
        assert!(decode(b"\xFF\xFE\x00\xD8").is_err(), "an unpaired surrogate");
        assert_eq!(decode(b""), Ok("".into()));
    }

    #[test]
    fn other_encodings_are_rejected_with_the_line_number() {
        assert_eq!(decode(b"a\nZ\xFCrich"), Err(EncodingError { line: 2, encoding: "UTF-8" }));
    }
}
