//! What the program says about itself: help, version, completion and the manual page.

use std::process::Command;

use daymark_tests::command::{Run, daymark};

#[test]
fn help_names_each_command_and_each_has_its_own() {
    let help = daymark(&["--help"]).run().expect(0, &["--initial-cluster"]).stdout;
    assert_eq!(daymark(&["help"]).run().stdout, help);
    let listed = help
        .lines()
        .skip_while(|line| !line.contains("COMMAND"))
        .skip(1)
        .take_while(|line| !line.contains("daymark etcdctl"));
    let commands: Vec<_> = listed.filter_map(|line| line.split_whitespace().nth(1)).collect();
    assert!(["status", "bench", "bookmark", "snapshot"].iter().all(|name| commands.contains(name)), "{commands:?}");
    let page = daymark(&["man"]).run().expect(0, &[".TH daymark 1", r"\-\-quota\-backend\-bytes", r"\-\-cacert"]);
    let guide =
        std::fs::read_to_string(daymark_tests::package().join("../docs/reference/commands.md")).expect("the guide");
    for command in commands {
        daymark(&["help", command]).run().expect(0, &[&format!("Usage: daymark {command}"), "Examples:"]);
        assert!(page.says(&format!(".SS \"daymark {command}\"")), "the manual page lacks {command}");
        assert!(guide.contains(&format!("daymark {command}")), "docs/reference/commands.md lacks {command}");
    }
    assert_eq!(
        daymark(&["version"]).run().expect(0, &["Daymark Version"]).stdout,
        daymark(&["--version"]).run().stdout
    );
}

#[test]
fn a_mistyped_command_gets_a_suggestion() {
    daymark(&["stauts"]).run().expect(1, &["'stauts' is not a valid flag; did you mean `daymark status`?"]);
    daymark(&["member", "lsit"]).run().expect(2, &["'list'"]);
    daymark(&["xyzzy"]).run().expect(1, &["'xyzzy' is not a valid flag; flags begin with dashes"]);
}

#[test]
fn bash_completes_commands_and_flags_of_members() {
    let script = daymark(&["completion", "bash"]).run().expect(0, &[]).stdout;
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, script).expect("it is written");
    for (typed, expected) in [
        ("sta", "status"),
        ("--data-d", "--data-dir"),
        ("check --config-f", "--config-file"),
        ("member pro", "promote"),
    ] {
        let complete = format!(
            ". $0; COMP_WORDS=(daymark {typed}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); \
             _daymark daymark ${{COMP_WORDS[-1]}} ${{COMP_WORDS[-2]}}; echo ${{COMPREPLY[*]}}"
        );
        let output = Command::new("bash").args(["-c", &complete]).arg(file.path()).output().expect("bash runs");
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), expected, "{output:?}");
    }
    for shell in ["zsh", "fish"] {
        daymark(&["completion", shell]).run().expect(0, &["data-dir", "peer-urls"]);
    }
}
