//! Follows the guide as its reader would, and checks what it shows.

mod samples;
mod transcript;
mod way;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use crate::agent::Cli;
use crate::lab::Lab;
use crate::lines::{of_document, with_word};
use crate::vendor::default_license;

pub use samples::Samples;
pub use way::Way;

pub fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// The text below one second-level heading.
#[derive(Clone, Copy)]
pub struct Recipe<'a>(&'a str);

impl<'a> Recipe<'a> {
    #[track_caller]
    pub fn under(page: &'a str, heading: &str) -> Recipe<'a> {
        Recipe(page.split("\n## ").find(|section| section.starts_with(heading)).expect("the page has this heading"))
    }

    fn blocks(self) -> impl Iterator<Item = &'a str> {
        self.0.split("```").skip(1).step_by(2)
    }

    /// Returns the first code block of this language.
    pub fn block(self, language: &str) -> Option<&'a str> {
        self.blocks().find_map(|block| block.strip_prefix(language))
    }

    /// Returns the commands in the code blocks.
    pub fn commands(self) -> Vec<String> {
        self.blocks().flat_map(|block| of_document("", &format!("```{block}"))).map(|line| line.text).collect()
    }
}

/// Types commands, and pastes the latest invitation. The first `up` must create the cluster, and gets a license.
pub struct Reader {
    license: PathBuf,
    has_cluster: bool,
    invitation: String,
}

impl Reader {
    pub fn new(lab: &Lab) -> Reader {
        Reader { license: default_license(lab.scratch()), has_cluster: false, invitation: String::new() }
    }

    /// Runs each command with the CLI at the same position, and returns what the last one has printed.
    pub fn follow(&mut self, recipe: Recipe, clis: &[&Cli]) -> Result<String> {
        let (commands, mut printed) = (recipe.commands(), String::new());
        ensure!(commands.len() == clis.len(), "expected {} commands: {commands:?}", clis.len());
        for (command, cli) in commands.iter().zip(clis) {
            printed = cli.ok(&Vec::from_iter(self.complete(command).split(' ').skip(1)))?;
            self.read(&printed);
        }
        Ok(printed)
    }

    /// Begins an attempt, so that the next `up` creates a cluster.
    fn begin(&mut self) {
        self.has_cluster = false;
    }

    fn complete(&mut self, command: &str) -> String {
        let command = with_word(command, "INVITATION", &self.invitation);
        match !command.starts_with("arctic up") || std::mem::replace(&mut self.has_cluster, true) {
            true => command,
            // The tests' build accepts no self-signed license.
            false => format!("{command} --license-file {}", self.license.display()),
        }
    }

    fn read(&mut self, printed: &str) {
        if let Some(invitation) = printed.split_whitespace().find(|word| word.starts_with("inv_")) {
            self.invitation = invitation.to_owned();
        }
    }
}
