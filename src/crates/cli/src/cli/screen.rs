//! A terminal of which one command has the whole screen, and which is as before once that ends, however it does.

use rustix::{
    stdio::{stdin, stdout},
    termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, isatty, tcgetattr, tcgetwinsize, tcsetattr},
};
use std::io::{self, Write};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};

/// Another screen, without cursor and without lines that go on in the next one.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
const ESCAPE: u8 = 0x1b;
/// Typed faster than they are taken.
const KEYS_MAX: usize = 16;
const HOME: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[2K";

pub struct Screen {
    _before: Before,
    keys: mpsc::Receiver<String>,
    interrupt: Signal,
    terminate: Signal,
    quit: Signal,
    hangup: Signal,
    resize: Signal,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    Keys(String),
    Resized,
    /// A signal asks for the end; the status that says so (cli.md §2).
    Ended(i32),
}

/// Whether there is a screen, and somebody at it.
pub fn is_there() -> bool {
    isatty(stdin()) && isatty(stdout())
}

impl Screen {
    pub fn take() -> io::Result<Self> {
        let (interrupt, terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        let (quit, hangup) = (signal(SignalKind::quit())?, signal(SignalKind::hangup())?);
        let resize = signal(SignalKind::window_change())?;
        let before = Before(tcgetattr(stdin())?);
        let mut now = before.0.clone();
        now.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        // Each key as it comes; and no way to leave without coming by here.
        now.special_codes[SpecialCodeIndex::VMIN] = 1;
        now.special_codes[SpecialCodeIndex::VTIME] = 0;
        now.special_codes[SpecialCodeIndex::VSUSP] = 0;
        tcsetattr(stdin(), OptionalActions::Now, &now)?;
        // What a panic says is to be read on the screen of before.
        let (on_panic, report) = (Before(before.0.clone()), std::panic::take_hook());
        std::panic::set_hook(Box::new(move |panic| {
            on_panic.give_back();
            report(panic);
        }));
        write(ENTER)?;
        let (typed, keys) = mpsc::channel(KEYS_MAX);
        // It waits for a key until the process ends.
        std::thread::spawn(move || read_keys(&typed));
        Ok(Self { _before: before, keys, interrupt, terminate, quit, hangup, resize })
    }

    /// Columns and lines.
    pub fn size(&self) -> (usize, usize) {
        let size = tcgetwinsize(stdout()).ok().filter(|size| size.ws_col > 0 && size.ws_row > 0);
        size.map_or((80, 24), |size| (size.ws_col.into(), size.ws_row.into()))
    }

    /// Draws one line for each row of the screen. A row is erased before it is written: after a line that fills the width
    /// the cursor stays on its last character, and erasing from there would remove that character.
    pub fn show(&self, lines: &[String]) -> io::Result<()> {
        let lines = lines.join(&format!("\r\n{CLEAR_LINE}"));
        write(&format!("{HOME}{CLEAR_LINE}{lines}"))
    }

    pub async fn next(&mut self) -> io::Result<Input> {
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
        // Arrows and the like are several bytes, which are no keys of their own.
        if keys[0] != ESCAPE
            && typed.blocking_send(keys[..length].iter().map(|key| char::from(*key)).collect()).is_err()
        {
            return;
        }
    }
}

/// What the terminal was set to.
struct Before(Termios);

impl Before {
    /// A terminal that is gone needs nothing any more.
    fn give_back(&self) {
        let _ = write(LEAVE);
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}

impl Drop for Before {
    fn drop(&mut self) {
        self.give_back();
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}
