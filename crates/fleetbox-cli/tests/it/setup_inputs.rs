//! Tests that the setup of `fleetbox test` runs again exactly when something that it used has changed.

use std::hash::{DefaultHasher, Hash, Hasher};

use crate::process::{Ran, has_tool, until};
use crate::project::{Project, SOON};

pub(crate) const CONTACT: &str = "fleetbox exec vm true";

/// Why the setup ran, or `None` if it did not.
#[track_caller]
pub(crate) fn reason(ran: &Ran) -> Option<&str> {
    assert_eq!(ran.code, 0, "{ran:?}");
    ran.stderr.lines().find_map(|line| Some(line.split_once(" because ")?.1))
}

/// Each of these reaches the setup below by another route.
const INPUTS: [&str; 14] = [
    "copied/deep/file",
    "fed",
    "piped",
    "scripts/install",
    "scripts/lib.sh",
    "named with space",
    "conf.d/a.conf",
    "archived/file",
    "declared/file",
    "behind-link/file",
    "fixture/file",
    "render.py",
    "helper.py",
    "template",
];
/// Shell commands that change the file `$f`, and keep it valid in each language.
const CHANGES: [&str; 5] = [
    r#"echo >>"$f""#,
    r#"touch -r "$f" time; sed "1s/.*/#$n/" "$f" >new; cat new >"$f"; touch -r time "$f""#,
    r#"if [ -x "$f" ]; then chmod -x "$f"; else chmod +x "$f"; fi"#,
    r#"sed "1s/.*/#$n/" "$f" >"target$n"; ln -sf "$PWD/target$n" "$f""#,
    r#"if [ "$(id -u)" = 0 ]; then chown "$n" "$f"; else echo >>"$f"; fi"#,
];

/// Set SEED to try other changes.
#[test]
fn any_change_to_any_input_runs_the_setup_again() {
    let seed: u64 = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    let project = Project::new();
    for input in INPUTS {
        std::fs::create_dir_all(project.file(input).parent().unwrap()).unwrap();
        project.write(input, "#1000\n");
    }
    // The names that are put together at run time cannot be guessed from the text.
    project.write(
        "scripts/install",
        r#"#1000
        . "$(dirname "$0")/lib.sh"
        d=d; fleetbox cp copie$d vm: # it's a comment
        fleetbox exec vm cat <fe$d
        cat piped conf.d/*.conf | fleetbox exec vm cat
        tar c archived | fleetbox exec vm tar x
        python3 -B render.py >>log
        "#,
    );
    project.write("render.py", "#1000\nimport helper\nprint(open('temp' + 'late').read())\n");
    project.run("ln -s ../behind-link declared/link").ok();
    let options = r#"--setup "sh -e scripts/install -x --with='named with space'" --setup-inputs-complete --setup-input declared --fixture fixture:/mnt/f"#;
    let test = || project.test(options, CONTACT);
    assert!(reason(&test()).is_some());

    let draw = |what: &str| {
        let mut hash = DefaultHasher::new();
        (seed, what).hash(&mut hash);
        usize::try_from(hash.finish()).unwrap()
    };
    let mut inputs = INPUTS;
    inputs.sort_by_key(|input| draw(input));
    for (input, number) in inputs.into_iter().zip(2000..) {
        project.write("unrelated", input);
        assert_eq!(reason(&test()), None, "seed {seed}, before {input}");
        let change = CHANGES[draw(input) % CHANGES.len()];
        project.run(&format!("f='{input}' n={number}; {change}")).ok();
        assert_eq!(reason(&test()), Some(&*format!("{input} changed")), "seed {seed}: {change}");
    }
    for added in ["conf.d/b.conf", "copied/new", "behind-link/new"] {
        project.write(added, "");
        assert_eq!(reason(&test()), Some(&*format!("{added} changed")));
    }
}

/// Files that are older than two seconds are only compared by their metadata.
#[test]
fn an_edit_that_keeps_size_and_time_is_noticed_in_an_old_file() {
    let project = Project::new();
    let test = || {
        project.write("clock", "");
        let written = project.file("clock").metadata().unwrap().modified().unwrap();
        until("the files are old", SOON, || written.elapsed().is_ok_and(|age| age.as_secs() >= 3));
        project.test("--setup 'fleetbox cp conf vm:'", "fleetbox exec vm cat conf").ok()
    };
    project.write("conf", "good");
    assert_eq!(test(), "good");
    project.run("touch -r conf time; printf evil >conf; touch -r time conf").ok();
    assert_eq!(test(), "evil");
}

#[test]
fn a_setup_depends_on_variables_and_values_and_can_be_forced() {
    let project = Project::new();
    project.write("read.py", "import os\nos.getenv('READ'), dict(os.environ), os.environ.copy()");
    let test = |variables: &str, options: &str| {
        let setup = "--setup 'python3 read.py; fleetbox ssh vm \"echo $NAMED$SIZE >got\"' --setup-env LISTED";
        project.run(&format!(
            "{variables} fleetbox test {setup} {options} -- fleetbox exec vm cat got"
        ))
    };
    test("JOB=1", "").ok();
    assert_eq!(reason(&test("JOB=2", "")), None);
    assert_eq!(reason(&test("", "--rerun-setup")), Some("a rerun was requested"));
    let forced = "FLEETBOX_RERUN_SETUPS=1 FLEETBOX_RUN_ID=7";
    assert!(reason(&test(forced, "")).is_some() && reason(&test(forced, "")).is_none());
    let mut variables = Vec::new();
    for name in ["NAMED", "READ", "LISTED"] {
        variables.push(format!("{name}=1"));
        assert_eq!(
            reason(&test(&variables.join(" "), "")),
            Some(&*format!("the variable {name} changed"))
        );
    }
    for (size, runs) in [("1", true), ("2", true), ("1", false)] {
        let ran = test("", &format!("--setup-value SIZE={size}"));
        assert_eq!((ran.stdout.trim(), reason(&ran).is_some()), (size, runs));
    }
}

#[test]
fn an_input_that_changes_during_the_setup_is_not_stored_under_its_new_content() {
    let project = Project::new();
    project.run("mkdir site; printf old >site/page").ok();
    let edits = "--setup 'fleetbox cp site vm:; printf new >site/page'";
    let first = project.test(edits, CONTACT);
    assert!(first.stderr.contains("cannot be cached: site/page changed"), "{first:?}");
    assert_eq!(project.test(edits, "fleetbox exec vm cat site/page").ok(), "new");
    assert_eq!(reason(&project.test(edits, CONTACT)), None);

    let logs = |options: &str| {
        project.test(
            &format!("--setup 'fleetbox cp site vm:; echo >>site/run.log' {options}"),
            CONTACT,
        )
    };
    for options in ["--setup-input site", "--strict"] {
        logs(options).fails(255, &["site/run.log changed while", "--setup-exclude"]);
    }
    for pattern in ["'*.log'", "./site/run.log"] {
        let options = format!("--strict --setup-exclude {pattern}");
        assert!(reason(&logs(&options)).is_some() && reason(&logs(&options)).is_none());
    }
}

#[test]
fn the_outputs_and_temporary_files_of_a_setup_do_not_make_it_run_again() {
    let project = Project::new();
    project.write(
        "install",
        "t=$(mktemp); echo $$ >$t; fleetbox cp $t vm:a; cp $t built; rm $t
        fleetbox cp built vm:b; fleetbox cp vm:a fetched; echo $$ | tee -a log",
    );
    project.run("touch built fetched log").ok();
    let test = || project.test("--strict --setup 'sh -e install'", CONTACT);
    assert!(reason(&test()).is_some() && reason(&test()).is_none());
}

#[test]
fn odd_inputs_give_an_error_or_one_rerun() {
    let project = Project::new();
    project.run("mkdir in; ln -s . in/self; ln -s b in/a; ln -s a in/b; ln -s ../later in/dangling; touch conf").ok();
    let test = || project.test("--setup 'fleetbox cp conf vm:' --setup-input in", CONTACT);
    assert!(reason(&test()).is_some() && reason(&test()).is_none());
    project.run("mkfifo later").ok();
    assert_eq!(reason(&test()), Some("later changed"));
    assert_eq!(reason(&test()), None);

    project
        .test("--setup true --setup-input in/a", "")
        .fails(255, &["cannot read in/a", "symbolic links"]);
    project.test("--setup true --setup-input later", "").fails(255, &["later is a socket, FIFO"]);
    project.test("--setup true --setup-exclude '['", "").fails(255, &["cannot exclude"]);
    project.run("rm conf").ok();
    test().fails(255, &["because conf changed", "cannot find conf"]);
    project.run("mkfifo conf").ok();
    test().fails(255, &["neither a file nor a directory"]);
}

#[test]
fn a_setup_depends_on_what_ansible_reads_or_looks_for() {
    if !has_tool("ansible-playbook") {
        return;
    }
    let project = Project::new();
    project.run("mkdir -p roles app/tasks app/templates; ln -s ../app roles/app").ok();
    // A fake guest has no terminals.
    project.write("ansible.cfg", "[ssh_connection]\nusetty = false");
    project.write("site.yml", "[{hosts: servers, gather_facts: false, roles: [app]}]");
    project
        .write("app/tasks/main.yml", r#"[{raw: "printf {{ lookup('template', 'conf') }} >got"}]"#);
    project.write("app/templates/conf", "one");
    let setup = "--strict --vms web,db --setup 'ansible-playbook -i $FLEETBOX_INVENTORY site.yml'";
    let body = "fleetbox exec web cat got; fleetbox exec db test ! -e got";
    let test = || project.test(&format!("{setup} --group servers=web"), body);
    assert_eq!(test().ok(), "one");
    project.write("unrelated", "");
    assert_eq!(reason(&test()), None);
    project.write("app/templates/conf", "{{ word | default('two') }}");
    assert_eq!(test().ok(), "two");
    project.run("mkdir group_vars; echo 'word: three' >group_vars/servers.yml").ok();
    // This must not replace the inventory's arguments, without which ssh does not know the VM.
    project.write("group_vars/all.yml", "ansible_ssh_common_args: -o ProxyCommand=false");
    assert_eq!(test().ok(), "three");
    project.test(setup, body).fails(255, &["servers"]);
    project.test("--group servers=wbe", "").fails(255, &["wbe", "the labels are: vm"]);
}
