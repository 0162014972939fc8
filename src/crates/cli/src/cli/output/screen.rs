//! Gives one command the full terminal screen, and restores the terminal however the command ends.

use rustix::{
    stdio::{stdin, stdout},
    termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, isatty, tcgetattr, tcgetwinsize, tcsetattr},
};
use std::io::{self, Write};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};

/// The escape sequence that switches to the alternate screen, hides the cursor and disables line wrapping.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
const ESCAPE: u8 = 0x1b;
/// The most key presses that are queued while a full-screen command, such as `arctic top`, is busy.
const KEYS_MAX: usize = 16;
const HOME: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[2K";

pub(crate) struct Screen {
    _before: SavedTerminal,
    keys: mpsc::Receiver<String>,
    interrupt: Signal,
    terminate: Signal,
    quit: Signal,
    hangup: Signal,
    resize: Signal,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Input {
    Keys(String),
    Resized,
    /// A signal, such as SIGINT, has ended the full-screen command. The value is the exit code for that signal
    /// (cli.md §2).
    Ended(i32),
}

/// Returns whether both stdin and stdout are terminals.
pub(crate) fn is_there() -> bool {
    isatty(stdin()) && isatty(stdout())
}

impl Screen {
    pub(crate) fn take() -> io::Result<Self> {
        let (interrupt, terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        let (quit, hangup) = (signal(SignalKind::quit())?, signal(SignalKind::hangup())?);
        let resize = signal(SignalKind::window_change())?;
        let before = SavedTerminal(tcgetattr(stdin())?);
        let mut now = before.0.clone();
        now.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        // Deliver each key immediately, and disable Ctrl-Z, which would leave the terminal unrestored.
        now.special_codes[SpecialCodeIndex::VMIN] = 1;
        now.special_codes[SpecialCodeIndex::VTIME] = 0;
        now.special_codes[SpecialCodeIndex::VSUSP] = 0;
        tcsetattr(stdin(), OptionalActions::Now, &now)?;
        // Restore the normal screen before a panic message is printed, so that the message stays visible.
        let (on_panic, report) = (SavedTerminal(before.0.clone()), std::panic::take_hook());
        std::panic::set_hook(Box::new(move |panic| {
            on_panic.restore();
            report(panic);
        }));
        write(ENTER)?;
        let (typed, keys) = mpsc::channel(KEYS_MAX);
        // This thread blocks on stdin until the process exits.
        std::thread::spawn(move || read_keys(&typed));
        Ok(Self { _before: before, keys, interrupt, terminate, quit, hangup, resize })
    }

    /// Returns the terminal size as columns and rows.
    pub(crate) fn size(&self) -> (usize, usize) {
        let size = tcgetwinsize(stdout()).ok().filter(|size| size.ws_col > 0 && size.ws_row > 0);
        size.map_or((80, 24), |size| (size.ws_col.into(), size.ws_row.into()))
    }

    /// Draws one line for each row of the screen. Each row is erased before it is written, because the cursor stays on
    /// the last character of a full-width line, and erasing afterwards would remove that character.
    pub(crate) fn show(&self, lines: &[String]) -> io::Result<()> {
        let lines = lines.join(&format!("\r\n{CLEAR_LINE}"));
        write(&format!("{HOME}{CLEAR_LINE}{lines}"))
    }

    pub(crate) async fn next(&mut self) -> io::Result<Input> {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => Ok(Input::Ended(130)),
            _ = self.terminate.recv() => Ok(Input::Ended(143)),
            _ = self.quit.recv() => Ok(Input::Ended(131)),
            _ = self.hangup.recv() => Ok(Input::Ended(129)),
            _ = self.resize.recv() => Ok(Input::Resized),
            keys = self.keys.recv() => keys.map(Input::Keys).ok_or_else(|| io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

fn read_keys(typed: &mpsc::Sender<String>) {
    let mut keys = [0; 64];
    while let Ok(length @ 1..) = rustix::io::read(stdin(), &mut keys) {
        // Ignore escape sequences, such as arrow keys, whose bytes must not be taken for separate keys.
        if keys[0] != ESCAPE
            && typed.blocking_send(keys[..length].iter().map(|key| char::from(*key)).collect()).is_err()
        {
            return;
        }
    }
}

/// The terminal's original settings, which are restored on drop.
struct SavedTerminal(Termios);

impl SavedTerminal {
    /// Restores the terminal. Errors are ignored, because a terminal that has gone needs no restoring.
    fn restore(&self) {
        let _ = write(LEAVE);
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}

impl Drop for SavedTerminal {
    fn drop(&mut self) {
        self.restore();
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}
