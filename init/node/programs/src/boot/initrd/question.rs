//! Asks whoever is in front of any console.

use std::io;
use std::sync::mpsc;

use common::console::Console;
use common::sys::root::SystemRoot;
use zeroize::Zeroizing;

/// A serial line can produce endless noise.
const MAX_LINES: usize = 1000;

/// Asks until `accept` takes a line. Returns false if no console is left before that.
pub(super) fn ask_on_each_console(
    initrd: &SystemRoot,
    ask: fn(&mut Console) -> io::Result<Option<Zeroizing<String>>>,
    mut accept: impl FnMut(&str) -> bool,
) -> bool {
    let (sender, lines) = mpsc::channel();
    for mut console in Console::open_each(initrd) {
        let sender = sender.clone();
        // A console without a thread is one less to ask on.
        let _ = std::thread::Builder::new().spawn(move || {
            for _ in 0..MAX_LINES {
                let Ok(line) = ask(&mut console) else { return };
                // The console that has given the answer is then free for the next question.
                let (ask_again, verdict) = mpsc::channel();
                if sender.send((line.unwrap_or_default(), ask_again)).is_err() || verdict.recv().is_err() {
                    return;
                }
            }
        });
    }
    drop(sender);
    for (line, ask_again) in lines {
        if accept(&line) {
            return true;
        }
        _ = ask_again.send(());
    }
    false
}
