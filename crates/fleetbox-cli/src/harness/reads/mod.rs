//! Learns what a setup's command reads, or that it cannot know.
//!
//! Nested `fleetbox` calls and Python programs (`sitecustomize.py`) report their own reads. For shell code, `parse_shell` finds
//! the commands, `mentions` the files and variables that they name, and `visibility` whether that can be all.

mod mentions;
mod visibility;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fleetbox::__private::{InputExtent, InputPath, InputRecorder, STRICT, SetupRead};

use self::mentions::find_mentions;
use self::visibility::{PythonCandidate, check_visibility, unseen_program_reason};

pub(super) const PYTHON_TRACKER: &str = include_str!("sitecustomize.py");
/// By default, Ansible skips a play whose hosts do not exist, and succeeds. Strict mode sets this.
pub(super) const ANSIBLE_MISMATCH: &str = "ANSIBLE_HOST_PATTERN_MISMATCH";

/// The reads of one run of a setup command.
pub(super) struct CommandReads {
    recorder: Arc<InputRecorder>,
    programs: Mutex<SetupPrograms>,
}

#[derive(Default)]
struct SetupPrograms {
    python_candidates: Vec<PythonCandidate>,
    /// How often a tracker has started in each script.
    tracker_starts: HashMap<PathBuf, usize>,
}

impl CommandReads {
    pub(super) fn new(recorder: Arc<InputRecorder>) -> Self {
        Self { recorder, programs: Mutex::default() }
    }

    fn programs(&self) -> MutexGuard<'_, SetupPrograms> {
        self.programs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, read: SetupRead) {
        match &read {
            SetupRead::Variable(name) if name == STRICT || name == ANSIBLE_MISMATCH => {
                self.recorder.add(SetupRead::Strictness);
            }
            SetupRead::Path(input) | SetupRead::Mentioned(input)
                if input.extent != InputExtent::Copy && is_installed_program(&input.path) =>
            {
                return;
            }
            _ => {}
        }
        self.recorder.add(read);
    }

    /// Must be called before the command runs.
    pub(super) fn add_command(&self, command: &str, directory: &Path) {
        let environment = self.recorder.environment();
        let mentioned = find_mentions(command, directory, environment);
        let visibility = check_visibility(command, directory, environment);
        let whole = |path| InputPath { path, extent: InputExtent::Content };
        if visibility.unseen_reason.is_some() || !visibility.python_candidates.is_empty() {
            mentioned.directories.into_iter().for_each(|it| self.add(SetupRead::Near(whole(it))));
        }
        mentioned.reads.into_iter().for_each(|read| self.add(read));
        visibility.written.into_iter().for_each(|it| self.add(SetupRead::Written(whole(it))));
        if let Some(why) = visibility.unseen_reason {
            self.add(SetupRead::Unseen(why));
        }
        self.programs().python_candidates.extend(visibility.python_candidates);
    }

    pub(super) fn note_tracker(&self, script: &Path) {
        let script = script.canonicalize().unwrap_or_else(|_| script.to_owned());
        *self.programs().tracker_starts.entry(script).or_default() += 1;
    }

    /// Doubts each program that has not reported back, whether it is no Python, ignores `PYTHONPATH` or never ran.
    pub(super) fn finish(&self) {
        let SetupPrograms { python_candidates, mut tracker_starts } =
            std::mem::take(&mut *self.programs());
        for program in python_candidates {
            match tracker_starts.get_mut(&program.script) {
                Some(count @ 1..) => *count -= 1,
                _ => return self.add(SetupRead::Unseen(unseen_program_reason(&program.name))),
            }
        }
    }
}

/// Whether this is the `bin` of a virtual environment, or in there. CI jobs often make a new one.
fn is_installed_program(path: &Path) -> bool {
    path.ancestors()
        .take(2)
        .any(|it| it.ends_with("bin") && it.with_file_name("pyvenv.cfg").exists())
}
