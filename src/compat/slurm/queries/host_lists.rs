//! Reads and writes lists of nodes in Slurm's short form, such as `a,node[1-3,07]`.

use flockwork_client::output::error::Failure;
use flockwork_client::settings::text;
use flockwork_model::array::numbers_of;

use crate::slurm::numbers::split_list;

/// Returns the names in a list.
pub(crate) fn host_names(list: &str) -> Result<Vec<String>, Failure> {
    let mut names = Vec::new();
    for entry in split_list(list) {
        let Some((prefix, rest)) = entry.split_once('[') else {
            names.push(entry.to_owned());
            continue;
        };
        let wrong = |why: &str| Failure::usage(format!("the list of nodes `{list}` is invalid: {why}"));
        let (range, suffix) = rest.split_once(']').ok_or_else(|| wrong("it has no `]`"))?;
        if suffix.contains('[') {
            return Err(wrong("a name can have one range"));
        }
        for part in range.split(',') {
            let width = part.split('-').next().map_or(0, str::len);
            let numbers = numbers_of(part).map_err(|invalid| wrong(&invalid.message))?;
            names.extend(numbers.iter().map(|number| format!("{prefix}{number:0width$}{suffix}")));
        }
    }
    Ok(names)
}

/// Returns the names for an option such as `--exclude`. As in Slurm, a value with a slash is a file that lists them.
pub(crate) fn hosts_of_option(value: &str) -> Result<Vec<String>, Failure> {
    if !value.contains('/') {
        return host_names(value);
    }
    let content = text::read(value, text::SMALL)?.script();
    let mut names = Vec::new();
    for line in String::from_utf8_lossy(&content).lines() {
        for list in line.split('#').next().unwrap_or_default().split_whitespace() {
            // `a*4` names a node for four tasks.
            let listed = host_names(list)?;
            names.extend(
                listed
                    .iter()
                    .filter_map(|name| name.split('*').next())
                    .filter(|name| !name.is_empty())
                    .map(str::to_owned),
            );
        }
    }
    Ok(names)
}

/// Returns the short form of names, in their order.
pub(super) fn host_list(names: &[String]) -> String {
    let parts: Vec<(&str, &str)> =
        names.iter().map(|name| name.split_at(name.trim_end_matches(|c: char| c.is_ascii_digit()).len())).collect();
    let is_numbered = |(_, digits): &(&str, &str)| digits.parse::<u32>().is_ok();
    let follows = |(_, one): &(&str, &str), (_, next): &(&str, &str)| {
        one.parse::<u64>().is_ok_and(|number| format!("{:01$}", number + 1, one.len()) == *next)
    };
    let write = |group: &[(&str, &str)]| match group {
        [(prefix, digits)] => format!("{prefix}{digits}"),
        _ => {
            let ranges = group.chunk_by(follows).map(|run| match run {
                [(_, first), .., (_, last)] => format!("{first}-{last}"),
                _ => run[0].1.to_owned(),
            });
            format!("{}[{}]", group[0].0, ranges.collect::<Vec<_>>().join(","))
        }
    };
    let groups = parts.chunk_by(|one, next| one.0 == next.0 && is_numbered(one) && is_numbered(next));
    groups.map(write).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_lists_are_expanded_and_shortened() {
        let names = host_names("a,node[1-3,07,9-10],b-c,d4").unwrap();
        assert_eq!(names.join(" "), "a node1 node2 node3 node07 node9 node10 b-c d4");
        assert_eq!(host_list(&names), "a,node[1-3,07,9-10],b-c,d4");
        assert_eq!(host_names("n[1-2]-ib").unwrap(), ["n1-ib", "n2-ib"]);
        assert!(host_names("").unwrap().is_empty());
        assert!(host_names("n[1-2").is_err() && host_names("n[x]").is_err() && host_names("r[1]n[2]").is_err());
    }
}
