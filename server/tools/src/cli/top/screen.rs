//! Shows `daymark top` live in a terminal, and reads its keys.

use std::io::{self, Read, Write};
use std::mem::MaybeUninit;
use std::time::Duration;

use console::Term;
use daymark_api::daymark::v1::top_request::Order;
use daymark_api::daymark::v1::{TopRequest, TopResponse};
use daymark_core::text;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::{Source, view};
use crate::cli::output;

/// Switch to the alternate screen and hide the cursor; and back.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
const HOME: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[2K";
const CLEAR_BELOW: &str = "\x1b[J";
/// The windows that the key `w` goes through.
const WINDOWS_SECS: [u32; 3] = [5, 20, 60];

/// Shows `top`, and a new response after each `interval`, until `q` or a signal. The last one stays in the terminal.
pub async fn run(
    mut source: Source<'_>,
    mut request: TopRequest,
    mut top: TopResponse,
    interval: Duration,
) -> anyhow::Result<()> {
    let [interrupt, terminate, quit, resize] =
        [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::quit(), SignalKind::window_change()].map(signal);
    let (mut interrupt, mut terminate, mut quit, mut resize) = (interrupt?, terminate?, quit?, resize?);
    let terminal = Terminal::enter()?;
    let (mut keys, mut problem, mut pause) = (read_keys()?, None::<String>, interval);
    loop {
        terminal.draw(&top, &request, problem.as_deref())?;
        let asked = request.clone();
        let next = async {
            tokio::time::sleep(std::mem::take(&mut pause)).await;
            source.ask(&asked).await
        };
        // After a key or a new size, the next response is asked for at once.
        tokio::select! {
            answer = next => {
                problem = answer.map(|answer| top = answer).err().map(|error| format!("{error:#}"));
                pause = interval;
            }
            Some(key) = keys.recv() => match key {
                b'q' => break,
                b's' => request.set_order(Order::Share),
                b'r' => request.set_order(Order::Requests),
                b'b' => request.set_order(Order::Bytes),
                b't' => request.set_order(Order::Time),
                b'h' => request.by_host ^= true,
                b'w' => {
                    let longer = WINDOWS_SECS.into_iter().find(|seconds| *seconds > request.seconds);
                    request.seconds = longer.unwrap_or(WINDOWS_SECS[0]);
                }
                _ => {}
            },
            _ = resize.recv() => {}
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
            _ = quit.recv() => break,
        }
    }
    drop(terminal);
    output::print(&view::text(&top, usize::MAX))
}

/// Starts a thread that reads the keys. It ends with the process.
fn read_keys() -> io::Result<mpsc::Receiver<u8>> {
    let (pressed, keys) = mpsc::channel(16);
    let read = move || io::stdin().lock().bytes().map_while(Result::ok).try_for_each(|key| pressed.blocking_send(key));
    std::thread::Builder::new().name("keys".into()).spawn(read)?;
    Ok(keys)
}

/// The terminal while it shows the live page. Dropping this restores it.
struct Terminal {
    /// The earlier mode of the standard input; `None` if that is no terminal.
    input_mode: Option<libc::termios>,
}

impl Terminal {
    fn enter() -> io::Result<Self> {
        let mut mode = MaybeUninit::uninit();
        // SAFETY: the pointer is valid, and the call fills the structure if it succeeds.
        let input_mode =
            unsafe { (libc::tcgetattr(libc::STDIN_FILENO, mode.as_mut_ptr()) == 0).then(|| mode.assume_init()) };
        if let Some(mut mode) = input_mode {
            // Keys arrive at once and are not shown. Ctrl-Z is off, because it would leave the terminal like this.
            mode.c_lflag &= !(libc::ICANON | libc::ECHO);
            (mode.c_cc[libc::VMIN], mode.c_cc[libc::VTIME], mode.c_cc[libc::VSUSP]) = (1, 0, 0);
            set_input_mode(&mode);
        }
        let terminal = Self { input_mode };
        write(ENTER)?;
        Ok(terminal)
    }

    /// Draws as many rows of each table as fit. `problem` says why the response is not the newest.
    fn draw(&self, top: &TopResponse, request: &TopRequest, problem: Option<&str>) -> io::Result<()> {
        let (height, width) = Term::stdout().size();
        let (height, width) = (usize::from(height), usize::from(width));
        let order = request.order().as_str_name().to_lowercase();
        let first = match problem {
            Some(problem) => format!("NOT UPDATED: {}", text::name(problem)),
            None => format!("By {order}. Keys: s share, r requests, b bytes, t time, h hosts, w window, q quit"),
        };
        let mut pages = (2..=request.limit as usize).rev().map(|rows| view::text(top, rows));
        let page = pages.find(|page| page.lines().count() < height).unwrap_or_else(|| view::text(top, 1));
        let lines = [first.as_str()].into_iter().chain(page.lines()).take(height);
        let lines: Vec<_> =
            lines.map(|line| format!("{CLEAR_LINE}{}", console::truncate_str(line, width - 1, ""))).collect();
        write(&format!("{HOME}{}{CLEAR_BELOW}", lines.join("\n")))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // This fails if the terminal is gone.
        let _ = write(LEAVE);
        self.input_mode.iter().for_each(set_input_mode);
    }
}

fn set_input_mode(mode: &libc::termios) {
    // SAFETY: the pointer is valid. After a failure, keys take effect with the next Enter.
    unsafe { libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, mode) };
}

/// Writes escape sequences as they are. Everything from the cluster must have been escaped.
fn write(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}
