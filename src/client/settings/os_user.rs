//! Finds the name of the OS user who runs the command.

/// Returns the name of the user who runs this command, or else the number.
pub fn user() -> String {
    let id = rustix::process::getuid().as_raw().to_string();
    let passwd = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    // Programs that ask for the jobs of a user take the name from here. Services and containers often lack `USER`.
    let name_of = |line: &str| {
        let mut fields = line.split(':');
        let name = fields.next()?.to_owned();
        (fields.nth(1) == Some(&id)).then_some(name)
    };
    // The users of other directory services are not in the file.
    let variable = || std::env::var("USER").or_else(|_| std::env::var("LOGNAME")).ok().filter(|name| !name.is_empty());
    passwd.lines().find_map(name_of).or_else(variable).unwrap_or(id)
}
