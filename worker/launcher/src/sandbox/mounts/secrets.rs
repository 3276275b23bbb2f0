//! Secrets and configs, in memory that is never swapped.

use super::*;

/// Rights of a file unless they are said: in `/run/secrets`, and elsewhere.
const RIGHTS: (u32, u32) = (0o400, 0o444);

/// Memory for all of them, which belongs to `owner`.
pub(super) fn memory(spec: &TaskSpec, owner: u32) -> io::Result<OwnedFd> {
    let sizes = spec.secrets.iter().map(|it| u64::from(it.size));
    let pages: u64 = sizes.map(|size| size.next_multiple_of(4_096)).sum();
    unswapped(owner, pages + 65_536)
}

/// Moves the values from the stream into that memory; the buffer between is wiped. Gives the folder that is to be `/run/secrets`, and the
/// files that are to be elsewhere.
pub(super) fn fill(memory: &OwnedFd, spec: &TaskSpec, mut values: impl Read) -> Result<Vec<Placed>, Refusal> {
    attach(memory, "f").step("make a place for secrets")?;
    make_folder("f/s").step("make a place for secrets")?;
    let mut buffer = Zeroizing::new([0; 8192]);
    let mut placed = Vec::new();
    for (number, secret) in spec.secrets.iter().enumerate() {
        let (place, rights) = match secret.path.is_empty() {
            true => (format!("f/s/{}", secret.name), RIGHTS.0),
            false => (format!("f/{number}"), RIGHTS.1),
        };
        let rights = secret.owner.map_or(rights, |it| it.mode);
        let mut file = create_file(CWD, &place, rights).step("make a secret's file")?;
        let mut left = secret.size as usize;
        while left > 0 {
            let wanted = left.min(buffer.len());
            let read = values.read(&mut buffer[..wanted]).step("receive a secret")?;
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof).step("receive a secret");
            }
            file.write_all(&buffer[..read]).step("store a secret")?;
            left -= read;
        }
        if !secret.path.is_empty() {
            let mount = clone_tree(&place).step("show a file")?;
            placed.push(Placed::new(&secret.path, mount, Kind::File(secret.owner)));
        }
    }
    let surplus = values.read(&mut buffer[..1]);
    if surplus.step("receive the end of the secrets")? != 0 {
        return Err(io::Error::other("more bytes than declared")).step("receive the secrets");
    }
    let folder = clone_tree("f/s").step("show the secrets")?;
    placed.push(Placed::new("/run/secrets", folder, Kind::Secrets));
    Ok(placed)
}

/// Gives the files in `/run/secrets` to the users that they are for; from here on nobody can change them. A program that starts as root to become
/// another user often reads its secrets after that, so they are everybody's in its task, as container engines have them.
pub(super) fn hand_over(folder: &OwnedFd, spec: &TaskSpec, who: &Identity) -> Result<(), Refusal> {
    let changes_user = spec.sandbox == Sandbox::Baseline && who.uid == 0;
    for file in spec.secrets.iter().filter(|it| it.path.is_empty()) {
        let (uid, gid) = file.owner.map_or((who.uid, who.gid), |it| (it.uid, it.gid));
        give(folder, &file.name, uid, gid).step("give a file to the task's user")?;
        if changes_user && file.owner.is_none() {
            let readable = Mode::from_raw_mode(RIGHTS.1);
            chmodat(folder, &file.name, readable, AtFlags::empty())
                .step("give a secret to the task's users")?;
        }
    }
    seal(folder).step("seal the secrets")
}
