//! Lets every option take its keywords in any case, and its booleans in all usual spellings (cli.md §1).

use arctic_core::model::{parse_bool, plain_word};
use clap::{
    Arg, Command,
    builder::{BoolValueParser, PossibleValue, PossibleValuesParser, TypedValueParser},
};
use std::{any::TypeId, ffi::OsStr};

/// Applies to all options of `command` and of the commands below it, so that no option can be forgotten.
pub(super) fn with_any_spelling(command: Command) -> Command {
    command.mut_args(respelled).mut_subcommands(with_any_spelling)
}

fn respelled(arg: Arg) -> Arg {
    let keywords = arg.get_possible_values();
    if !arg.get_action().takes_values() || keywords.is_empty() {
        return arg;
    }

    let parsed_type = arg.get_value_parser().type_id();
    if parsed_type == TypeId::of::<bool>() {
        let respell = |typed: &str| parse_bool(typed).map_or(typed.to_owned(), |flag| flag.to_string());
        arg.value_parser(Respelled { respell, parser: BoolValueParser::new() })
    } else if parsed_type == TypeId::of::<String>() {
        // Clap's own `ignore_case` would pass the keyword on as it was typed.
        arg.value_parser(Respelled { respell: plain_word, parser: PossibleValuesParser::new(keywords) })
    } else {
        arg.ignore_case(true)
    }
}

#[derive(Clone)]
struct Respelled<P> {
    respell: fn(&str) -> String,
    parser: P,
}

impl<P: TypedValueParser> TypedValueParser for Respelled<P> {
    type Value = P::Value;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, typed: &OsStr) -> Result<P::Value, clap::Error> {
        self.parser.parse_ref(command, arg, (self.respell)(&typed.to_string_lossy()).as_ref())
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.parser.possible_values()
    }
}
