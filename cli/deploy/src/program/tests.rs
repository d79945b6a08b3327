use super::*;
use flate2::{Compression, write::GzEncoder};

/// A small, dynamically linked program.
const SAMPLE: &str = "/bin/true";
/// The position of `e_machine` in an ELF header.
const MACHINE_OFFSET: usize = 18;

fn write_archive(path: &Path, files: &[(&str, &[u8])]) {
    let encoder = GzEncoder::new(File::create(path).unwrap(), Compression::fast());
    let mut builder = tar::Builder::new(encoder);
    for (name, contents) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(contents.len() as u64);
        builder.append_data(&mut header, name, *contents).unwrap();
    }
    builder.into_inner().unwrap().finish().unwrap();
}

#[test]
fn an_elf_file_yields_its_architecture_glibc_version_and_hash() {
    let program = Program::read(Path::new(SAMPLE), Path::new("/nonexistent")).unwrap();
    assert_eq!(program.architecture, std::env::consts::ARCH);
    assert!(program.glibc.is_some_and(|version| ((2, 3)..(3, 0)).contains(&version)));
    let output = Command::new("sha256sum").arg(SAMPLE).output().unwrap();
    assert_eq!(
        String::from_utf8(output.stdout).unwrap(),
        format!("{}  {SAMPLE}\n", program.sha256)
    );
}

#[test]
fn an_archive_yields_the_program_and_a_matching_py_spy() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().join("yard.tar.gz");
    let sample = fs::read(SAMPLE).unwrap();
    let read_with = |py_spy: &[u8]| {
        let completion: &[u8] = b"complete -F _yard yard";
        let files = [("v/yard", &*sample), ("v/bash/yard", completion), ("v/py-spy", py_spy)];
        write_archive(&archive, &files);
        Program::read(&archive, &directory.path().join("unpacked")).unwrap()
    };
    let program = read_with(&sample);
    assert_eq!(fs::read(&program.path).unwrap(), sample);
    assert_eq!(program.companions[0].2, program.sha256);

    // Change the architecture from x86-64 to AArch64, or the reverse.
    let mut for_other_architecture = sample.clone();
    for_other_architecture[MACHINE_OFFSET] ^= (elf::EM_X86_64.0 ^ elf::EM_AARCH64.0) as u8;
    assert_eq!(read_with(&for_other_architecture).companions, []);
}

#[yard_test::needs("python3 and unzip")]
#[test]
fn a_wheel_yields_the_program() {
    let directory = tempfile::tempdir().unwrap();
    let wheel = directory.path().join("trainyard.whl");
    let script = "import sys, zipfile\n\
                  with zipfile.ZipFile(sys.argv[1], 'w') as wheel: wheel.write(*sys.argv[2:])";
    let read_with = |name: &str| {
        let mut python = Command::new("python3");
        assert!(
            python
                .args(["-c", script])
                .arg(&wheel)
                .args([SAMPLE, name])
                .status()
                .unwrap()
                .success()
        );
        Program::read(&wheel, directory.path())
    };
    let program = read_with("trainyard-1.0.data/scripts/yard").unwrap();
    assert_eq!(fs::read(program.path).unwrap(), fs::read(SAMPLE).unwrap());
    assert!(read_with("other/yard").unwrap_err().message.contains("contains no program"));
}

#[test]
fn other_files_are_rejected_with_their_kind() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("yard");
    write_archive(&path, &[("README", b"text")]);
    let archive = fs::read(&path).unwrap();
    let sample = fs::read(SAMPLE).unwrap();
    let cases: [(&[u8], &str); 6] = [
        (b"\xcf\xfa\xed\xfe\x0c", "macOS"),
        (b"#!/bin/sh\n", "script"),
        (b"!<arch>\ndebian-binary", "Debian package"),
        (b"", "empty"),
        (&sample[..sample.len() / 2], "truncated"),
        (&archive, "contains no Linux program"),
    ];
    for (contents, kind) in cases {
        fs::write(&path, contents).unwrap();
        let problem = Program::read(&path, directory.path()).unwrap_err();
        assert!(problem.message.contains(kind), "{}", problem.message);
    }
}
