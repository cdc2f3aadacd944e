//! Restricts the devices that a container can open on cgroup v2, where that takes a BPF program.
//!
//! The list is that of runc: a few harmless devices, and those that the pod was given. A device node is of no use
//! otherwise, whether it comes from a volume, an image or `mknod`. On cgroup v1, libcontainer applies the list that
//! `config` writes. Its own code for v2 needs libbpf, and so a C toolchain with libelf.
use std::fs::File;
use std::io;

use super::cgroup::Cgroup;
use super::config::Device;
use super::error::{Context, OciError};
use super::sandbox::CGROUPS;
use super::wire::Shim;
use super::{root, syscalls};
use crate::{DeviceNode, Isolation};

/// The character devices of every container: null, zero, full, random, urandom, tty, ptmx, tun, and all of pts.
const HARMLESS: [(u64, Option<u64>); 9] = [
    (1, Some(3)),
    (1, Some(5)),
    (1, Some(7)),
    (1, Some(8)),
    (1, Some(9)),
    (5, Some(0)),
    (5, Some(2)),
    (10, Some(200)),
    (136, None),
];

// `BPF_DEVCG_*` of `linux/bpf.h`.
const BLOCK: i32 = 1;
const CHARACTER: i32 = 2;
const READ: i32 = 2;
const WRITE: i32 = 4;

// Opcodes (RFC 9669).
const LOAD_WORD: u8 = 0x61;
const SET: u8 = 0xb7;
const AND: u8 = 0x57;
const SHIFT_RIGHT: u8 = 0x77;
const SKIP_UNLESS_EQUAL: u8 = 0x55;
const SKIP_IF_ANY_BIT: u8 = 0x45;
const EXIT: u8 = 0x95;

// Registers.
const RESULT: u8 = 0;
const REQUEST: u8 = 1;
const KIND: u8 = 2;
const ACCESS: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;

/// Applies the device list to the cgroup of a container that is about to start. Blocks.
///
/// # Errors
/// The container would have access to all devices of the machine.
pub(super) fn restrict(group: &Cgroup, isolation: &Isolation, shim: &Shim) -> Result<(), OciError> {
    // A user namespace may not load the program, and opens only the devices that its user can open anyway.
    if isolation.privileges.privileged || shim.rootless || !group.is_unified() {
        return Ok(());
    }
    let Some(root) = group.roots().pop().filter(|_| shim.limited) else {
        return Err(format!(
            "cannot restrict the container's devices without cgroups: mount cgroup2 writable at {CGROUPS}, and recreate the pod"
        )
        .into());
    };

    let program = program(&rules(isolation)?);
    let attach = || -> io::Result<()> {
        group.create()?;
        syscalls::attach_device_program(&File::open(root.join(group.path()))?, &program)
    };
    attach().context(|| {
        "cannot restrict the container's devices, which needs a kernel with CONFIG_CGROUP_BPF and permission to call bpf(2)"
    })
}

/// Whether a container's cgroup decides which devices it can open, so that its root needs no `nodev`.
pub(super) fn are_restricted(group: &Cgroup, shim: &Shim) -> bool {
    shim.limited && !shim.rootless && (group.is_unified() || group.controllers().contains("devices"))
}

/// A device that may be opened.
struct Rule {
    is_block: bool,
    major: u64,
    /// `None` matches all.
    minor: Option<u64>,
    is_read_only: bool,
}

impl Rule {
    fn of(device: &Device, is_read_only: bool) -> Self {
        Self { is_block: device.block, major: device.major, minor: Some(device.minor), is_read_only }
    }

    /// The comparisons that each rule out a request: their opcode, register and value.
    fn mismatches(&self) -> Vec<(u8, u8, i32)> {
        // Device numbers have at most 20 bits.
        let number = |number: u64| i32::try_from(number).unwrap_or(i32::MAX);

        let mut tests = vec![
            (SKIP_UNLESS_EQUAL, KIND, if self.is_block { BLOCK } else { CHARACTER }),
            (SKIP_UNLESS_EQUAL, MAJOR, number(self.major)),
        ];
        tests.extend(self.minor.map(|minor| (SKIP_UNLESS_EQUAL, MINOR, number(minor))));
        tests.extend(self.is_read_only.then_some((SKIP_IF_ANY_BIT, ACCESS, WRITE)));
        tests
    }
}

fn rules(isolation: &Isolation) -> Result<Vec<Rule>, OciError> {
    let harmless = |(major, minor)| Rule { is_block: false, major, minor, is_read_only: false };
    let mut rules = Vec::from(HARMLESS.map(harmless));

    for assigned in &isolation.devices {
        rules.push(Rule::of(&root::device(assigned)?, false));
    }
    for volume in &isolation.block_volumes {
        let node = DeviceNode { source: volume.source.clone(), path: volume.path.clone() };
        rules.push(Rule::of(&root::device(&node)?, volume.read_only));
    }
    Ok(rules)
}

/// Returns a program that judges a `bpf_cgroup_dev_ctx`.
fn program(rules: &[Rule]) -> Vec<u64> {
    let load = |register, offset| instruction(LOAD_WORD, register | REQUEST << 4, offset, 0);
    let exit_with = |verdict| [instruction(SET, RESULT, 0, verdict), instruction(EXIT, 0, 0, 0)];

    // The first word has the kind of device in its lower half, and the access in its upper half.
    let mut program = vec![
        load(KIND, 0),
        instruction(AND, KIND, 0, 0xffff),
        load(ACCESS, 0),
        instruction(SHIFT_RIGHT, ACCESS, 0, 16),
        load(MAJOR, 4),
        load(MINOR, 8),
    ];

    // Any node may be created. The capability MKNOD decides that.
    let opens = vec![(SKIP_IF_ANY_BIT, ACCESS, READ | WRITE)];
    for tests in [opens].into_iter().chain(rules.iter().map(Rule::mismatches)) {
        let allow = exit_with(1);
        let length = tests.len() + allow.len();
        for (index, (opcode, register, value)) in tests.into_iter().enumerate() {
            program.push(instruction(opcode, register, (length - index - 1) as u16, value));
        }
        program.extend(allow);
    }

    program.extend(exit_with(0));
    program
}

/// Encodes an instruction for a little-endian machine. The kernel of another one rejects the program.
fn instruction(opcode: u8, registers: u8, offset: u16, value: i32) -> u64 {
    u64::from(opcode) | u64::from(registers) << 8 | u64::from(offset) << 16 | u64::from(value.cast_unsigned()) << 32
}
