//! `arctic man` generates manual pages in man(7) format from the command tree.

use crate::cli::{
    args::{Globals, command},
    errors::CliError,
    files,
    session::print_text,
};
use arctic_core::model::VERSION;
use clap::Command;
use clap_mangen::{
    Man,
    roff::{Roff, bold, roman},
};
use std::path::Path;

pub(crate) fn run(globals: &Globals, dir: Option<&Path>) -> Result<(), CliError> {
    let mut root = command();
    root.build();
    let Some(dir) = dir else {
        return print_text(globals, &page(&root, true));
    };
    let mut pages = Vec::new();
    collect(&root, true, &mut pages);
    let written = format!("Wrote {} pages\n", pages.len());
    for (name, text) in pages {
        let path = dir.join(format!("{name}.1"));
        files::replace(&path, &text)
            .map_err(|e| CliError::internal(format!("cannot write {}: {e}", path.display())))?;
    }
    print_text(globals, &written)
}

fn collect(command: &Command, is_root: bool, pages: &mut Vec<(String, String)>) {
    pages.push((page_name(command), page(command, is_root)));
    for inner in visible(command) {
        collect(inner, false, pages);
    }
}

fn visible(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|c| !c.is_hide_set())
}

fn page_name(command: &Command) -> String {
    command.get_bin_name().unwrap_or(command.get_name()).replace(' ', "-")
}

fn page(command: &Command, is_root: bool) -> String {
    // Only the main page lists the global options.
    let shown = command.clone().mut_args(|arg| if arg.is_global_set() { arg.hide(!is_root) } else { arg });
    let man = Man::new(shown.display_name(page_name(command)));
    let title = page_name(command).to_uppercase();
    let mut out = format!(".TH {title} 1 \"\" \"arctic {VERSION}\" \"Arctic\"\n").into_bytes();
    let mut render = || {
        man.render_name_section(&mut out)?;
        man.render_synopsis_section(&mut out)?;
        man.render_description_section(&mut out)?;
        man.render_options_section(&mut out)?;
        visible(command).next().map_or(Ok(()), |_| man.render_subcommands_section(&mut out))
    };
    render().expect("writing to memory cannot fail");
    let mut end = Roff::new();
    if is_root {
        end.control("SH", ["EXIT STATUS"]).text([roman("See "), bold("arctic help exit-codes"), roman(".")]);
        end.control("SH", ["FILES"]).text([roman("See "), bold("arctic help files"), roman(".")]);
    } else {
        if let Some(examples) = command.get_after_help().map(ToString::to_string) {
            let lines: Vec<&str> = examples.lines().skip(1).map(str::trim).collect();
            end.control("SH", ["EXAMPLES"]).control("nf", []).text([roman(lines.join("\n"))]).control("fi", []);
        }
        end.control("SH", ["SEE ALSO"]).control("BR", ["arctic", "(1)"]);
    }
    String::from_utf8_lossy(&out).into_owned() + &end.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_a_page_and_hidden_ones_have_none() {
        let mut root = command();
        root.build();
        let mut pages = Vec::new();
        collect(&root, true, &mut pages);
        let names: Vec<&str> = pages.iter().map(|(name, _)| name.as_str()).collect();
        assert!(names.contains(&"arctic") && names.contains(&"arctic-compose-apply"), "{names:?}");
        assert!(!names.iter().any(|n| n.contains("__complete")));
        assert!(pages.iter().all(|(_, text)| text.starts_with(".TH ") && text.contains(".SH NAME\n")));
        let (_, apply) = pages.iter().find(|(name, _)| name == "arctic-compose-apply").unwrap();
        assert!(apply.contains(r"\-\-confirm\-within") && apply.contains(".SH EXAMPLES\n"), "{apply}");
        assert!(pages[0].1.contains(r"\-\-quiet") && !apply.contains(r"\-\-quiet"), "{apply}");
    }
}
