//! The arguments of `arctic completion`, and of the command that its scripts run.

use clap::{Args, ValueEnum};

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Shell {
    Bash,
    Zsh,
    Fish,
}

#[derive(Args, Clone)]
pub struct CompleteArgs {
    /// Bash's command line up to the cursor, which is completed instead of a list of words
    #[arg(long)]
    pub line: Option<String>,
    /// The characters at which Bash splits words for completion (COMP_WORDBREAKS)
    #[arg(long, default_value = "")]
    pub breaks: String,
    /// The words of the command line after `arctic`; the last one is being typed
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub words: Vec<String>,
}
