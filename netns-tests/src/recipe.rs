//! Follows a section of the guide as its reader would.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use crate::agent::Cli;
use crate::lab::Lab;
use crate::lines::{of_document, with_word};
use crate::vendor::default_license;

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

/// Types commands, and pastes the latest invitation. The first command must create the cluster, and gets a license.
pub struct Reader {
    license: Option<PathBuf>,
    invitation: String,
}

impl Reader {
    pub fn new(lab: &Lab) -> Reader {
        Reader { license: Some(default_license(lab.scratch())), invitation: String::new() }
    }

    /// Runs each command with the CLI at the same position, and returns what the last one has printed.
    pub fn follow(&mut self, recipe: Recipe, clis: &[&Cli]) -> Result<String> {
        let (commands, mut printed) = (recipe.commands(), String::new());
        ensure!(commands.len() == clis.len(), "expected {} commands: {commands:?}", clis.len());
        for (command, cli) in commands.iter().zip(clis) {
            let (command, license) = (with_word(command, "INVITATION", &self.invitation), self.license.take());
            let mut words: Vec<_> = command.split(' ').skip(1).collect();
            if let Some(license) = &license {
                words.extend(["--license-file", license.to_str().context("the license path is not UTF-8")?]);
            }
            printed = cli.ok(&words)?;
            if let Some(invitation) = printed.split_whitespace().skip_while(|word| *word != "--join").nth(1) {
                self.invitation = invitation.to_owned();
            }
        }
        Ok(printed)
    }
}
