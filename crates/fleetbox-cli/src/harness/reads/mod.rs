//! Works out which host files and variables a setup's command reads, so that its cached snapshot is only reused while
//! they are unchanged. If that cannot be known, it tells the library's `InputRecorder`, which makes the whole project
//! an input. A *setup* is the command that prepares a test's VMs, and its *inputs* are what it depends on.
//!
//! Two kinds of program report their own reads: nested `fleetbox` calls, and Python programs, into which
//! `sitecustomize.py` installs a *tracker*. The shell does not, so its code is analyzed before it runs:
//!
//! 1. `mentions` finds the files and variables that the code names.
//! 2. `visibility` decides whether those can be all of its reads. It also lists the programs that may be Python.
//! 3. After the command, [`CommandReads::finish`] checks that a tracker has started in each of those programs.
//!
//! A Python program reports the commands that it starts, and they go through the same analysis.
//!
//! Tracing system calls with ptrace or seccomp would see every program, but both disable `sudo` in a setup, and neither
//! exists in that form on macOS. inotify cannot tell the setup from an editor.

mod mentions;
mod visibility;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fleetbox::__private::{InputExtent, InputPath, InputRecorder, STRICT, SetupRead};

use self::mentions::find_mentions;
use self::visibility::{PythonCandidate, check_visibility, unseen_program_reason};

pub(super) const PYTHON_TRACKER: &str = include_str!("sitecustomize.py");
/// By default, Ansible skips a play whose hosts do not exist, and succeeds. Strict mode, in which a doubtful pass is a
/// failure, sets this variable to prevent that.
pub(super) const ANSIBLE_MISMATCH: &str = "ANSIBLE_HOST_PATTERN_MISMATCH";

/// Collects the reads of one run of a setup's command, and passes them to the setup's recorder.
pub(super) struct CommandReads {
    recorder: Arc<InputRecorder>,
    programs: Mutex<SetupPrograms>,
}

/// The programs that are expected to report their reads, and those that have done so.
#[derive(Default)]
struct SetupPrograms {
    python_candidates: Vec<PythonCandidate>,
    /// How often a tracker has started, by the real path of the script.
    tracker_starts: HashMap<PathBuf, usize>,
}

impl CommandReads {
    pub(super) fn new(recorder: Arc<InputRecorder>) -> Self {
        Self { recorder, programs: Mutex::default() }
    }

    fn programs(&self) -> MutexGuard<'_, SetupPrograms> {
        self.programs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records one read.
    pub(super) fn add(&self, read: SetupRead) {
        match &read {
            // Strict mode sets these variables, so a program that reads one may behave differently in that mode.
            SetupRead::Variable(name) if name == STRICT || name == ANSIBLE_MISMATCH => {
                self.recorder.add(SetupRead::Strictness);
            }
            // CI jobs often create a new virtual environment, which must not make the setup run again. Its programs
            // only count if they are copied to a guest.
            SetupRead::Path(input) | SetupRead::Mentioned(input)
                if input.extent != InputExtent::Copy && is_installed_program(&input.path) =>
            {
                return;
            }
            _ => {}
        }
        self.recorder.add(read);
    }

    /// Analyzes a shell command that is about to run in `directory`. This must happen before it runs, so that its
    /// inputs are hashed before it can change them.
    pub(super) fn add_command(&self, command: &str, directory: &Path) {
        let environment = self.recorder.environment();
        let mentions = find_mentions(command, directory, environment);
        let visibility = check_visibility(command, directory, environment);
        let content_of = |path| InputPath { path, extent: InputExtent::Content };

        // A read is *unseen* if it is neither reported nor found in the code. If there are any, the projects around
        // these directories become inputs. For a program that may be Python, that is only known afterwards, so `Near`
        // hashes the projects now, in case they are needed.
        let may_be_unseen =
            visibility.unseen_reason.is_some() || !visibility.python_candidates.is_empty();
        if may_be_unseen {
            for mentioned in mentions.directories {
                self.add(SetupRead::Near(content_of(mentioned)));
            }
        }

        for read in mentions.reads {
            self.add(read);
        }
        // Writes are reported too, so that a file that the setup creates does not count as a change to its project.
        for path in visibility.written {
            self.add(SetupRead::Written(content_of(path)));
        }
        if let Some(reason) = visibility.unseen_reason {
            self.add(SetupRead::Unseen(reason));
        }
        self.programs().python_candidates.extend(visibility.python_candidates);
    }

    /// Records that the tracker has started in a Python program that runs this script.
    pub(super) fn note_tracker(&self, script: &Path) {
        let script = script.canonicalize().unwrap_or_else(|_| script.to_owned());
        *self.programs().tracker_starts.entry(script).or_default() += 1;
    }

    /// Checks that a tracker has started in every program that was expected to have one.
    ///
    /// A program that sent no report may have read any file, so the whole project becomes an input. It may not be
    /// Python at all, it may ignore `PYTHONPATH`, or it may never have run. These cases look the same from here.
    pub(super) fn finish(&self) {
        let SetupPrograms { python_candidates, mut tracker_starts } =
            std::mem::take(&mut *self.programs());
        for program in python_candidates {
            // The same script may appear several times, and each appearance needs a start of its own.
            let unmatched_starts = tracker_starts.entry(program.script).or_default();
            if *unmatched_starts == 0 {
                // One such program already makes the whole project an input, so the rest need no check.
                self.add(SetupRead::Unseen(unseen_program_reason(&program.name)));
                return;
            }
            *unmatched_starts -= 1;
        }
    }
}

/// Whether the path is the `bin` directory of a Python virtual environment, or a file directly in it.
fn is_installed_program(path: &Path) -> bool {
    let mut path_and_parent = path.ancestors().take(2);
    path_and_parent.any(|bin| bin.ends_with("bin") && bin.with_file_name("pyvenv.cfg").exists())
}
