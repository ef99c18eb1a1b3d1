//! Replays `fuzz/corpus`, which contains the initial inputs for fuzzing and the inputs of fixed bugs.

use std::path::Path;

#[test]
fn no_known_input_is_a_finding() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus");
    let mut replayed = 0;
    for (target, take) in fleetbox::fuzz::TARGETS {
        let inputs =
            std::fs::read_dir(corpus.join(target)).unwrap_or_else(|e| panic!("{target}: {e}"));
        let mut inputs: Vec<_> = inputs.map(|input| input.unwrap().path()).collect();
        inputs.sort();
        assert!(!inputs.is_empty(), "{target} has no inputs");
        for input in inputs {
            eprintln!("{}", input.display());
            take(&std::fs::read(&input).unwrap());
            replayed += 1;
        }
    }
    eprintln!("{replayed} inputs replayed");
}

#[test]
fn each_target_has_its_program() {
    let programs =
        std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/fuzz_targets"));
    let mut names: Vec<String> = programs
        .unwrap()
        .map(|program| program.unwrap().path().file_stem().unwrap().to_str().unwrap().to_owned())
        .collect();
    // This one tests the CLI.
    names.retain(|name| name != "shared_files");
    names.sort();
    assert!(names.iter().eq(fleetbox::fuzz::TARGETS.iter().map(|(name, _)| name)), "{names:?}");
}
