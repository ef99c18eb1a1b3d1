//! Tests the setups whose reads fleetbox cannot all see: they are never stale, and do not run without a reason.

use std::hash::{DefaultHasher, Hash, Hasher};

use crate::process::{Ran, has_tool};
use crate::project::Project;
use crate::setup_inputs::{CONTACT, reason};

const MAKE: &str = "--strict --setup 'make -s; fleetbox cp app vm:'";
const COMMIT: &str = "git add -A; git -c user.name=a -c user.email=a@b commit -qm a";

/// Its Makefile joins the files in `src` and the variable `MODE`.
fn make_project() -> Project {
    let project = Project::new();
    project.run("mkdir src; printf one >src/a.c").ok();
    project
        .write("Makefile", "all:\n\t(cat src/*.c; printf %s '$(MODE)') >app; echo $$$$ >app.o\n");
    project
}

fn show_app(project: &Project, before: &str, options: &str) -> Ran {
    project.run(&format!("{before} fleetbox test {options} -- fleetbox exec vm cat app"))
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Each prints the file `data/word`, or whatever is in `data`.
const READERS: [&str; 16] = [
    "cat data/word",
    "cat <data/word",
    "w=wor; cat data/${w}d",
    "cd data; cat *",
    "d=dat; while read -r line; do echo $line; done <${d}a/word",
    "cat $(echo DATA/WORD | tr A-Z a-z)",
    "find . -name word -exec cat {} +",
    "awk 'BEGIN { getline line <(\"dat\" \"a/word\"); print line }'",
    "python3 -c 'print(open(\"dat\" + \"a/word\").read())'",
    "python3 -E -c 'print(open(\"dat\" + \"a/word\").read())'",
    "python3 -c 'import pathlib; print(next(pathlib.Path().rglob(\"wo?d\")).read_text())'",
    "python3 -c 'import os; d = os.open(\"dat\" + \"a\", 0); os.write(1, os.read(os.open(\"word\", 0, dir_fd=d), 99))'",
    "python3 -c 'import os; os.execvp(\"cat\", [\"cat\", \"dat\" + \"a/word\"])'",
    "python3 -c 'import ctypes, os; os.write(1, os.read(ctypes.CDLL(None).open(b\"dat\" + b\"a/word\", 0), 99))'",
    "python3 -c 'import os, tempfile; t = tempfile.mktemp(); os.link(\"dat\" + \"a/word\", t); print(open(t).read()); os.remove(t)'",
    "tar c --exclude .git . | tar xO ./dat$(echo a)/word",
];
/// Each runs the script `@`, or its quoted text `%`.
const WRAPPERS: [&str; 14] = [
    "sh @",
    ". ./@",
    "sh -c %",
    "eval %",
    "sh <@",
    "f() { sh @; }; f",
    "echo \"say \\\"it's\\\"\" >&2; sh @",
    "echo \"$(sh @)\"",
    "echo `sh @`",
    "cat <<END\n$(sh @)\nEND",
    "unset PYTHONPATH; python3 -c pass; sh @",
    "python3 -c 'import os, sys; os.system(\"sh \" + sys.argv[1][1:])' x@",
    "python3 -c 'import os, subprocess, sys; subprocess.run([\"sh\", sys.argv[1][1:]], env={\"PATH\": os.getenv(\"PATH\")})' x@",
    "printf 'all:\\n\\tsh @' | make -sf -",
];

/// Set SEED to try other routes.
#[test]
fn no_route_to_a_file_leaves_a_stale_snapshot() {
    let seed: u64 = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    for reader in READERS {
        let draw = |step: usize, choices: usize| {
            let mut hash = DefaultHasher::new();
            (seed, reader, step).hash(&mut hash);
            usize::try_from(hash.finish()).unwrap() % choices
        };
        let project = Project::new();
        let mut route = vec![reader.to_owned()];
        for step in 0..draw(10, 3) {
            let script = format!("step{step}");
            project.write(&script, &route[step]);
            let wrapper = WRAPPERS[draw(step, WRAPPERS.len())];
            route.push(wrapper.replace('@', &script).replace('%', &quoted(&route[step])));
        }
        let setup = format!("(\n{}\n) | fleetbox exec vm tee app", route[route.len() - 1]);
        let repository = ["", "git init -q", "git init -q; git add -A"][draw(11, 3)];
        project.run(&format!("mkdir data; echo good >data/word; {repository}")).ok();
        let test = || show_app(&project, "", &format!("--strict --setup {}", quoted(&setup)));
        assert_eq!(test().ok().trim(), "good", "seed {seed}: {route:?}");
        assert_eq!(reason(&test()), None, "seed {seed}: {route:?}");
        project.write("data/word", "evil\n");
        assert_eq!(test().ok().trim(), "evil", "seed {seed}: {route:?}");
    }
}

/// Both files are a name and a text. With them, `build` prints the word `good`.
fn notices_an_edit(build: &str, manifest: [&str; 2], source: [&str; 2]) {
    let project = Project::new();
    project.run("git init -q; mkdir src").ok();
    project.write(manifest[0], manifest[1]);
    let options = format!("--strict --setup '{build} >app; fleetbox cp app vm:'");
    for word in ["good", "evil"] {
        project.write(source[0], &source[1].replace("good", word));
        assert_eq!(show_app(&project, "", &options).ok().trim(), word);
        assert_eq!(reason(&show_app(&project, "", &options)), None);
    }
}

#[test]
fn an_edit_is_noticed_behind_cargo() {
    let manifest = ["Cargo.toml", "[package]\nname = 'app'\nedition = '2021'"];
    let source = ["src/main.rs", "fn main() { print!(\"good\") }"];
    notices_an_edit("cargo run -q --offline --target-dir target", manifest, source);
}

#[test]
#[ignore = "./check --part languages prepares it"]
fn with_go_and_npm_an_edit_is_noticed() {
    let source = ["main.go", "package main\nimport \"fmt\"\nfunc main() { fmt.Print(\"good\") }"];
    notices_an_edit("go run .", ["go.mod", "module app\ngo 1.19\n"], source);
    let manifest = ["package.json", r#"{"scripts": {"build": "node src"}}"#];
    notices_an_edit("npm run -s build", manifest, ["src/index.js", "console.log('good')"]);
}

#[test]
fn a_build_depends_on_the_project_and_the_environment_until_its_inputs_are_complete() {
    let project = make_project();
    project.run("git init -q; echo ignored >.gitignore").ok();
    let first = show_app(&project, "", MAKE);
    let notes: Vec<_> =
        first.stderr.lines().filter(|it| it.contains("--setup-inputs-complete")).collect();
    assert!(matches!(notes[..], [note] if note.contains("what `make` reads")), "{first:?}");
    let again = show_app(&project, "touch ignored src/a.c; GITHUB_RUN_ID=2", MAKE);
    assert!(!again.stderr.contains("setup"), "{again:?}");
    let inputs = project.run("fleetbox snapshot inputs make").ok();
    assert!(inputs.contains("3 files, since") && inputs.contains("/app: "), "{inputs}");
    assert_eq!(project.run("fleetbox snapshot inputs 'make -s; fleetbox cp app vm:'").ok(), inputs);
    assert_ne!(project.run("fleetbox snapshot inputs other").code, 0);

    assert_eq!(show_app(&project, "printf two >src/b.c;", MAKE).ok(), "onetwo");
    assert_eq!(reason(&show_app(&project, "rm src/b.c;", MAKE)), Some("src/b.c changed"));
    assert_eq!(reason(&show_app(&project, "MODE=x", MAKE)), Some("the variable MODE changed"));

    let excluding = format!("{MAKE} --setup-exclude '*.md' --setup-exclude '$TOKEN_*'");
    show_app(&project, "", &excluding).ok();
    assert_eq!(reason(&show_app(&project, "touch a.md; TOKEN_A=1", &excluding)), None);

    let declared = format!("{MAKE} --setup-input src");
    let complete = format!("{declared} --setup-inputs-complete");
    assert!(!show_app(&project, "", &complete).stderr.contains("whole project"));
    assert_eq!(reason(&show_app(&project, "touch other; OTHER=1", &complete)), None);
    assert_eq!(show_app(&project, "printf new >src/a.c;", &complete).ok(), "new");
    assert!(reason(&show_app(&project, "", &declared)).is_some());
}

#[test]
fn what_the_tests_write_is_no_input_but_an_edit_during_a_test_is() {
    let project = make_project();
    let test = |body: &str| {
        project.run(&format!("fleetbox test {MAKE} -- sh -ec '{CONTACT}; {body}' >>shown"))
    };
    let writes = "mkdir -p results; echo $$ | tee results/$$.xml report.html";
    test(writes).ok();
    assert_eq!(reason(&test(writes)), None);
    assert_eq!(reason(&test("printf two >new; mv new src/a.c")), None);
    assert!(reason(&test("printf more >src/b.c")).unwrap().starts_with("src/a.c changed"));
    assert_eq!(show_app(&project, "", MAKE).ok(), "twomore");
    assert_eq!(
        reason(&show_app(&project, "echo mine >report.html;", MAKE)),
        Some("report.html changed")
    );
}

#[test]
fn a_source_that_changes_during_the_build_costs_a_rerun_but_no_failure() {
    let project = make_project();
    let options = "--strict --setup 'make -s; fleetbox cp app vm:; printf two >src/a.c'";
    assert_eq!(show_app(&project, "", options).ok(), "one");
    assert_eq!(show_app(&project, "", options).ok(), "two");
    assert_eq!(reason(&show_app(&project, "", options)), None);
}

#[test]
fn submodules_links_and_neighbours_count_and_a_new_checkout_does_not() {
    let project = Project::new();
    let clone =
        "git -c protocol.file.allow=always clone -q --recursive origin work; cd work/tests;";
    project
        .run(&format!(
            "mkdir -p lib linked next origin/tests; printf 1 | tee lib/a linked/a next/a origin/a
            printf 'all:\\n\\tcat a' >next/Makefile
            cd lib; git init -q; {COMMIT}; cd ../origin; git init -q; ln -s ../linked link; ln -s . self
            git -c protocol.file.allow=always submodule add -q \"$PWD/../lib\"
            printf 'all:\\n\\tcat ../a ../lib/a ../link/a; date >stamp' >tests/Makefile; {COMMIT}"
        ))
        .ok();
    let options = "--setup '(make -s; cd ../../next; make -s) | fleetbox exec vm tee app'";
    assert_eq!(show_app(&project, clone, options).ok(), "1111");
    let fresh = format!("rm -rf work \"$FLEETBOX_HOME/cache/setup-memos\"; {clone} CI_JOB_ID=2");
    assert_eq!(reason(&show_app(&project, &fresh, options)), None);
    for (file, expected) in
        [("work/a", "2111"), ("work/lib/a", "2211"), ("linked/a", "2221"), ("next/a", "2222")]
    {
        project.write(file, "2");
        assert_eq!(show_app(&project, "cd work/tests;", options).ok(), expected);
    }
}

#[test]
fn ignored_settings_and_the_commit_count_where_a_setup_may_read_them() {
    let project = make_project();
    project.run(&format!("git init -q; printf '.env\\nlocal\\napp*' >.gitignore; echo '-include .env' >>Makefile; {COMMIT}")).ok();
    let optional = "--setup '(printf one; [ ! -f local ] || cat local) | fleetbox exec vm tee app'";
    let committed = "--setup 'git show HEAD:src/a.c | fleetbox exec vm tee app'";
    for (options, before, change) in [
        (MAKE, "", "echo MODE=two >.env"),
        (optional, "", "printf two >local"),
        (committed, "printf two >>src/a.c;", COMMIT),
    ] {
        assert_eq!(show_app(&project, before, options).ok(), "one");
        assert_eq!(show_app(&project, &format!("{change};"), options).ok(), "onetwo");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn the_ignored_files_and_the_history_that_a_build_opens_count() {
    let options = "--strict --setup 'make -s | fleetbox exec vm tee app'";
    for (makefile, change, expected) in [
        ("all:\n\tcat dist/a", "printf two >dist/a", "two"),
        ("all:\n\tchmod 600 dist/a; cat dist/a", "printf two >dist/a", "two"),
        ("all:\n\tcat dist/future", "printf two >dist/future", "two"),
        ("all:\n\tcat linked/a", "printf two >linked/a", "two"),
        ("all:\n\tcat dist/?", "printf two >dist/b", "onetwo"),
        ("all:\n\tcat dist/*/?", "printf two >dist/second/a", "onetwo"),
        ("all:\n\tcat kept/?", "printf two >kept/b", "onetwo"),
        ("all:\n\tcat *.deb", "printf two >b.deb", "onetwo"),
        ("include local.mk\nall:\n\tprintf $(WORD)", "echo WORD=two >local.mk", "two"),
        ("WORD=none\n-include local.mk\nall:\n\tprintf $(WORD)", "rm local.mk", "none"),
        ("all:\n\tgit archive HEAD a | tar xO", COMMIT, "two"),
    ] {
        let project = Project::new();
        project.write("Makefile", makefile);
        project.write(".gitignore", "dist/\nkept/?\n*.deb\nlinked\nlocal.mk\nunread*");
        project.write("local.mk", "WORD=one");
        let outside = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(outside.path(), project.file("linked")).unwrap();
        let files =
            "mkdir -p dist/first dist/second kept; printf one | tee a a.deb dist/a dist/first/a dist/future kept/a linked/a unread
            touch kept/.gitkeep; touch -d tomorrow dist/future";
        project.run(&format!("{files}; git init -q; {COMMIT}; printf two >a")).ok();
        assert_eq!(show_app(&project, "", options).ok(), "one");
        let harmless = "date | tee unread unread.xml >/dev/null; touch dist/a; git branch other;";
        assert_eq!(reason(&show_app(&project, harmless, options)), None, "{makefile}");
        assert_eq!(show_app(&project, &format!("{change};"), options).ok(), expected);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn an_ignored_file_that_changes_after_the_build_has_read_it_costs_a_rerun() {
    let project = Project::new();
    // The last line stands for the user, who rebuilds `dist/a` meanwhile. A compiler would rewrite `a.d` like this.
    let makefile = "-include a.d\nall:\n\tcat dist/a; echo >a.d\n\t[ ! -e next ] || mv next dist/a";
    project.write("Makefile", makefile);
    project.write(".gitignore", "dist/\nnext\n*.d");
    project.run("git init -q; mkdir dist; printf one >dist/a; printf two >next; echo >a.d").ok();
    let options = "--strict --setup 'make -s | fleetbox exec vm tee app'";
    assert_eq!(show_app(&project, "", options).ok(), "one");
    assert_eq!(show_app(&project, "", options).ok(), "two");
    assert_eq!(reason(&show_app(&project, "", options)), None);
}

#[test]
fn a_new_checkout_needs_no_outputs_in_a_directory_that_the_build_has_searched() {
    let project = Project::new();
    project.run("mkdir origin; echo build >origin/.gitignore").ok();
    project.write("origin/Makefile", "all:\n\tcat build/*.conf | tee build/app");
    project.run(&format!("cd origin; git init -q; {COMMIT}")).ok();
    let job =
        "rm -rf work; git clone -q origin work; cd work; mkdir build; printf one >build/a.conf;";
    let options = "--strict --setup 'make -s | fleetbox exec vm tee app'";
    assert_eq!(show_app(&project, job, options).ok(), "one");
    assert_eq!(reason(&show_app(&project, job, options)), None);
}

#[test]
fn a_build_that_reads_no_history_survives_a_commit_and_a_checkout_without_its_objects() {
    let project = Project::new();
    project.run("mkdir origin; printf one >origin/a.c; echo '*.o' >origin/.gitignore").ok();
    project.write("origin/Makefile", "all: a.o\n\tcat a.o\na.o: a.c\n\tcp a.c a.o");
    project.run(&format!("cd origin; git init -q; {COMMIT}")).ok();
    let clone = "rm -rf work; git clone -q origin work; cd work;";
    let options = "--strict --setup 'make -s | fleetbox exec vm tee app'";
    assert_eq!(show_app(&project, &format!("{clone} make -s a.o;"), options).ok(), "one");
    let new_commit = format!("{clone} {COMMIT} --allow-empty;");
    assert_eq!(reason(&show_app(&project, &new_commit, options)), None);
}

#[test]
fn too_many_ignored_directories_are_a_named_gap() {
    let project = make_project();
    project.write(".gitignore", "many\napp*");
    let first = show_app(&project, "git init -q; mkdir -p $(seq -f many/%g 4100);", MAKE);
    assert!(first.stderr.contains("declare any file that it reads and git ignores"), "{first:?}");
}

#[test]
fn a_cache_that_python_reads_and_replaces_fails_no_strict_setup() {
    let project = Project::new();
    project.write(
        "facts.py",
        "import os, tempfile
old = open('facts').read() if os.path.exists('facts') else ''
fd, new = tempfile.mkstemp(dir='.')
os.write(fd, (old + 'x').encode())
os.rename(new, 'facts')",
    );
    let options = format!("--strict --setup 'python3 facts.py; {CONTACT}'");
    project.test(&options, CONTACT).ok();
    assert_eq!(reason(&project.test(&options, CONTACT)), None);
    project.run("echo >>facts.py").ok();
    let with_old_cache = project.test(&options, CONTACT);
    assert_eq!(reason(&with_old_cache), Some("facts.py changed"));
    assert_eq!(with_old_cache.code, 0, "{with_old_cache:?}");
}

#[test]
fn without_help_from_git_all_files_count() {
    for before in [
        "mkdir -p .git;",
        "git init -q; mkdir -p bin; ln -sf /bin/false bin/git; PATH=$PWD/bin:$PATH",
        "git init -q; echo in >.gitignore; mkdir -p in; cp -r Makefile src in; cd in;",
    ] {
        let project = make_project();
        assert_eq!(show_app(&project, before, MAKE).ok(), "one");
        assert_eq!(reason(&show_app(&project, before, MAKE)), None);
        project.write("src/a.c", "two");
        assert_eq!(show_app(&project, before, MAKE).ok(), "two", "{before}");
    }
}

#[test]
fn outside_of_any_project_a_build_runs_once_in_each_test_run() {
    let project = Project::new();
    for place in ["cd /;", "HOME=$PWD"] {
        let options = "--strict --setup 'date | fleetbox exec vm tee app'";
        let test = |run| show_app(&project, &format!("{place} FLEETBOX_RUN_ID={run}"), options);
        assert!(test(1).stderr.contains("runs once in each test run"));
        assert_eq!(reason(&test(1)), None);
        assert!(reason(&test(2)).unwrap().ends_with("is not a project directory"));
    }
}

#[test]
fn strict_mode_only_repeats_a_setup_that_might_fail_in_it() {
    let project = Project::new();
    let quiet = format!("--setup '{CONTACT}'");
    project.test(&quiet, CONTACT).ok();
    assert_eq!(reason(&project.test(&format!("--strict {quiet}"), CONTACT)), None);
    project.test("--setup true", CONTACT).ok();
    project
        .test("--strict --setup true", CONTACT)
        .fails(255, &["not passed in strict mode", "never contacted"]);
}

#[test]
fn ansible_from_pipx_does_not_report_back() {
    if !has_tool("ansible-playbook") {
        return;
    }
    let project = Project::new();
    let pipx = "sed '1s/$/ -E/' \"$(command -v ansible-playbook)\" >bin/ansible-playbook";
    project.run(&format!("mkdir -p bin roles/app/tasks; {pipx}; chmod +x bin/*")).ok();
    project.write("ansible.cfg", "[ssh_connection]\nusetty = false");
    project.write("site.yml", "[{hosts: all, gather_facts: false, roles: [app]}]");
    for word in ["good", "evil"] {
        project.write("roles/app/tasks/main.yml", &format!("[{{raw: printf {word} >app}}]"));
        let options = "--strict --setup 'ansible-playbook -i $FLEETBOX_INVENTORY site.yml'";
        assert_eq!(show_app(&project, "PATH=$PWD/bin:$PATH", options).ok(), word);
    }
}
