use std::{collections::BTreeSet, fmt::Write};

/// Implements JSON serialization and `Debug` for a type through its `Display` and `FromStr`.
#[doc(hidden)]
#[macro_export]
macro_rules! as_text {
    ($name:ty) => {
        $crate::model::json_as_text!($name);

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(self, f)
            }
        }
    };
}

/// Implements JSON serialization for a type through its `Display` and `FromStr`.
#[doc(hidden)]
#[macro_export]
macro_rules! json_as_text {
    ($name:ty) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                s.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                let text = std::borrow::Cow::<str>::deserialize(d)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}

/// Defines an enum whose variants each have a display text and optionally a machine-readable label. The generated
/// constant `ALL` lists the variants in order.
#[doc(hidden)]
#[macro_export]
macro_rules! words {
    ($(#[$enum:meta])* $vis:vis enum $name:ident {
        $($(#[$of:meta])* $variant:ident $(= $code:literal)?, $label:literal, $text:literal;)*
    }) => {
        $crate::model::words! { $(#[$enum])* $vis enum $name { $($(#[$of])* $variant $(= $code)?, $text;)* } }

        impl $name {
            /// Returns the machine-readable label of this enum variant, which is used in metrics and as a code in API
            /// responses.
            pub fn label(self) -> &'static str {
                match self { $(Self::$variant => $label,)* }
            }
        }
    };
    ($(#[$enum:meta])* $vis:vis enum $name:ident {
        $($(#[$of:meta])* $variant:ident $(= $code:literal)?, $text:literal;)*
    }) => {
        $(#[$enum])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        $vis enum $name { $($(#[$of])* $variant $(= $code)?,)* }

        impl $name {
            pub const ALL: [Self; [$($text),*].len()] = [$(Self::$variant),*];

            pub fn text(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.text())
            }
        }
    };
}

/// Defines an enum whose variants each have a text, as the macro `words!` does, and also uses those texts as the enum's
/// JSON values.
#[doc(hidden)]
#[macro_export]
macro_rules! json_words {
    ($(#[$enum:meta])* pub enum $name:ident { $($(#[$of:meta])* $variant:ident, $text:literal;)* }) => {
        $crate::model::words! {
            $(#[$enum])*
            #[derive(serde::Serialize, serde::Deserialize)]
            pub enum $name { $($(#[$of])* #[serde(rename = $text)] $variant, $text;)* }
        }

        impl $name {
            pub fn from_text(text: &str) -> Option<Self> {
                Self::ALL.into_iter().find(|word| word.text() == text)
            }
        }
    };
}

/// Defines a struct of settings that an operator may change. Each field is optional, and is omitted from JSON if it is
/// absent.
macro_rules! settings {
    ($(#[$meta:meta])* pub struct $name:ident { $($(#[$of:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
        pub struct $name {
            $($(#[$of])* #[serde(skip_serializing_if = "Option::is_none")] pub $field: Option<$type>,)*
        }
    };
}

pub use as_text;
pub(crate) use json_as_text;
pub use json_words;
pub(crate) use settings;
pub use words;

/// Truncates user input to 64 characters for quoting in an error message.
pub fn clip(input: &str) -> String {
    input.chars().take(64).collect()
}

/// Formats bytes as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(2 * bytes.len()), |mut hex, byte| {
        let _infallible = write!(hex, "{byte:02x}");
        hex
    })
}

/// Quotes text, if necessary, so that a shell reads it as one word.
pub fn shell_word(text: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"._-/:@%+,".contains(&b);
    if !text.is_empty() && text.bytes().all(plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Removes one pair of surrounding quotes from a value in a file of `NAME=VALUE` lines.
pub fn without_quotes(value: &str) -> &str {
    ['"', '\''].iter().find_map(|q| value.strip_prefix(*q)?.strip_suffix(*q)).unwrap_or(value)
}

/// Parses a number of at most `max` that has no sign, decimal point or unit.
pub fn parse_whole(text: &str, max: u32) -> Option<u32> {
    text.parse().ok().filter(|n| *n <= max && text.bytes().all(|b| b.is_ascii_digit()))
}

/// Returns the phrase "a whole number from 0 to `max`", so that all error messages describe a valid range in the same
/// words.
pub fn whole_number(max: u64) -> String {
    format!("a whole number from 0 to {max}")
}

/// Returns the candidate that is closest to `typed`, if it is close enough for `typed` to be a typo.
pub fn nearest<'a>(typed: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // The text may come from a request, and the work grows with its length.
    let typed = String::from_iter(typed.to_lowercase().chars().take(64));
    let limit = (typed.chars().count() / 3).max(1);
    let distinct: BTreeSet<&str> = candidates.into_iter().collect();
    distinct
        .into_iter()
        .map(|c| (strsim::osa_distance(&typed, &c.to_lowercase()), c))
        .filter(|(distance, _)| *distance <= limit)
        .min()
        .map(|(_, c)| c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_shell_word_stays_one_word_and_executes_nothing() {
        for (text, word) in [
            ("tokyo-1", "tokyo-1"),
            ("10.0.0.2:8080", "10.0.0.2:8080"),
            ("", "''"),
            ("Halle Nord", "'Halle Nord'"),
            ("it's; $(rm)", r"'it'\''s; $(rm)'"),
            ("~x", "'~x'"),
        ] {
            assert_eq!(shell_word(text), word);
        }
    }

    #[test]
    fn only_a_close_candidate_is_suggested() {
        assert_eq!(nearest("tokoy", ["tokyo", "london"]), Some("tokyo"));
        assert_eq!(nearest("TOKYO1", ["tokyo", "london"]), Some("tokyo"));
        assert_eq!(nearest("paris", ["tokyo", "london"]), None);
    }
}
