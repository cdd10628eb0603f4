//! Network partitions: groups of node numbers or regions, such as `1,2|3` or `eu|us`.

use crate::support::errors::Usage;

/// Parses groups separated by `|`, each a comma-separated list of node numbers or regions. There must be at least two
/// groups, none empty, and no node may appear twice. `nodes_of` returns the numbers of a region's nodes.
pub(crate) fn parse(
    text: &str,
    nodes_of: impl Fn(&str) -> Vec<u16>,
) -> Result<Vec<Vec<u16>>, Usage> {
    let invalid = |why: &str| {
        Usage(format!(
            "`{text}` {why}: expected groups of node numbers or regions, such as '1,2|3' or 'eu|us,ap' (quote the `|`)"
        ))
    };
    let mut seen = Vec::new();
    let mut groups = Vec::new();
    for part in text.split('|') {
        let mut group = Vec::new();
        for word in part.split(',').map(str::trim) {
            let numbers = word
                .parse()
                .map_or_else(|_| nodes_of(word), |number| vec![number]);
            if numbers.is_empty() {
                return Err(invalid(&format!(
                    "has `{word}`, which is no node or region"
                )));
            }
            if numbers.iter().any(|number| seen.contains(number)) {
                return Err(invalid("names a node twice"));
            }
            seen.extend_from_slice(&numbers);
            group.extend(numbers);
        }
        groups.push(group);
    }
    if groups.len() < 2 {
        return Err(invalid("has only one group"));
    }
    Ok(groups)
}

/// Returns the nodes that this one cannot reach: those of the other groups, or none if it is in no group.
pub(crate) fn cut_off_from(number: usize, groups: &[Vec<u16>]) -> Vec<usize> {
    let is_own = |group: &&Vec<u16>| group.iter().any(|&other| usize::from(other) == number);
    if !groups.iter().any(|group| is_own(&group)) {
        return Vec::new();
    }
    let others = groups.iter().filter(|group| !is_own(group));
    others.flatten().map(|&other| usize::from(other)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes_of(region: &str) -> Vec<u16> {
        if region == "eu" { vec![1, 2] } else { vec![] }
    }

    #[test]
    fn groups_determine_unreachable_nodes() {
        let groups = parse("1,2|3", nodes_of).expect("two groups");
        assert_eq!(parse("eu | 3", nodes_of).expect("two groups"), groups);
        assert_eq!(groups, [vec![1, 2], vec![3]]);
        assert_eq!(cut_off_from(1, &groups), [3]);
        assert_eq!(cut_off_from(3, &groups), [1, 2]);
        assert_eq!(cut_off_from(4, &groups), [] as [usize; 0]);
    }

    #[test]
    fn invalid_groups_are_rejected() {
        for bad in ["", "1", "1,2", "1|", "a|b", "1|1", "1,2|2", "eu", "eu|2"] {
            assert!(parse(bad, nodes_of).is_err(), "{bad}");
        }
    }
}
