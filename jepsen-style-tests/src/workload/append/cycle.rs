//! Search for the shortest dependency cycle, and its classification.

use std::collections::VecDeque;

use super::graph::{Dependency, Edge, Graph};

/// Bounds the search. In a history with many cycles, the reported one may not be the shortest.
const MAX_START_NODES: usize = 400;

/// The transactions of a cycle, each with its edge to the next.
pub(super) type Cycle = Vec<(usize, Edge)>;

/// Edge sets to search, in order. The first with a cycle determines the anomaly (Adya's G0, G1c,
/// G-single, G2).
const LEVELS: [&[Dependency]; 4] = {
    use Dependency::{ReadWrite, RealTime, WriteRead, WriteWrite};
    [
        &[WriteWrite],
        &[WriteWrite, WriteRead],
        &[WriteWrite, WriteRead, ReadWrite],
        &[WriteWrite, WriteRead, ReadWrite, RealTime],
    ]
};

pub(super) fn shortest(graph: &Graph) -> Option<Cycle> {
    LEVELS.iter().find_map(|level| {
        let candidates = cycle_candidates(graph, level);
        let starts = (0..graph.len()).filter(|node| candidates[*node]).take(MAX_START_NODES);
        starts.filter_map(|start| shortest_through(graph, level, start)).min_by_key(Vec::len)
    })
}

/// Returns the name of the anomaly that a cycle represents.
pub(super) fn name(cycle: &Cycle) -> String {
    let count = |kind| cycle.iter().filter(|(_, edge)| edge.kind == kind).count();
    let name = match (count(Dependency::ReadWrite), count(Dependency::WriteRead)) {
        (0, 0) => "G0",
        (0, _) => "G1c",
        (1, _) => "G-single",
        _ => "G2",
    };
    let time = if count(Dependency::RealTime) > 0 { "-realtime" } else { "" };
    format!("{name}{time}")
}

/// Returns the nodes that remain after repeatedly removing those without incoming or outgoing
/// edges.
fn cycle_candidates(graph: &Graph, level: &[Dependency]) -> Vec<bool> {
    let mut successors: Vec<Vec<usize>> = vec![Vec::new(); graph.len()];
    let mut predecessors: Vec<Vec<usize>> = vec![Vec::new(); graph.len()];
    for (from, edges) in graph.iter().enumerate() {
        for edge in edges.iter().filter(|edge| level.contains(&edge.kind)) {
            successors[from].push(edge.to);
            predecessors[edge.to].push(from);
        }
    }
    let mut candidates = vec![true; graph.len()];
    for (incoming, outgoing) in [(&predecessors, &successors), (&successors, &predecessors)] {
        let mut count: Vec<usize> = (0..graph.len())
            .map(|node| incoming[node].iter().filter(|other| candidates[**other]).count())
            .collect();
        let mut free: Vec<usize> =
            (0..graph.len()).filter(|node| candidates[*node] && count[*node] == 0).collect();
        while let Some(node) = free.pop() {
            candidates[node] = false;
            for next in outgoing[node].iter().filter(|next| candidates[**next]) {
                count[*next] -= 1;
                if count[*next] == 0 {
                    free.push(*next);
                }
            }
        }
    }
    candidates
}

/// Finds the shortest cycle through `start` by breadth-first search.
fn shortest_through(graph: &Graph, level: &[Dependency], start: usize) -> Option<Cycle> {
    let mut parents: Vec<Option<(usize, &Edge)>> = vec![None; graph.len()];
    let mut queue = VecDeque::from([start]);
    while let Some(node) = queue.pop_front() {
        for edge in graph[node].iter().filter(|edge| level.contains(&edge.kind)) {
            if parents[edge.to].is_some() {
                continue;
            }
            parents[edge.to] = Some((node, edge));
            if edge.to == start {
                return Some(trace_cycle(&parents, start));
            }
            queue.push_back(edge.to);
        }
    }
    None
}

fn trace_cycle(parents: &[Option<(usize, &Edge)>], start: usize) -> Cycle {
    let mut cycle = Cycle::new();
    let mut node = start;
    while let Some((from, edge)) = parents[node] {
        cycle.push((from, edge.clone()));
        node = from;
        if node == start {
            break;
        }
    }
    cycle.reverse();
    cycle
}

#[cfg(test)]
mod tests {
    use super::*;

    fn graph(edges: &[(usize, usize, Dependency)]) -> Graph {
        let size = edges.iter().map(|(from, to, _)| from.max(to) + 1).max().unwrap_or(0);
        let mut graph: Graph = vec![Vec::new(); size];
        for (from, to, kind) in edges {
            graph[*from].push(Edge { to: *to, kind: *kind, key: "k".to_owned() });
        }
        graph
    }

    fn find_cycle(edges: &[(usize, usize, Dependency)]) -> Option<(String, Vec<usize>)> {
        let cycle = shortest(&graph(edges))?;
        let mut nodes: Vec<usize> = cycle.iter().map(|(node, _)| *node).collect();
        nodes.sort_unstable();
        Some((name(&cycle), nodes))
    }

    #[test]
    fn classifies_cycles_by_edge_kinds() {
        use Dependency::{ReadWrite, RealTime, WriteRead, WriteWrite};
        assert_eq!(find_cycle(&[(0, 1, WriteWrite), (1, 2, WriteRead), (0, 2, RealTime)]), None);
        let classify = |edges: &[(usize, usize, Dependency)]| find_cycle(edges).unwrap().0;
        assert_eq!(classify(&[(0, 1, WriteWrite), (1, 0, WriteWrite)]), "G0");
        assert_eq!(classify(&[(0, 1, WriteWrite), (1, 0, WriteRead)]), "G1c");
        assert_eq!(classify(&[(0, 1, WriteRead), (1, 0, ReadWrite)]), "G-single");
        assert_eq!(classify(&[(0, 1, ReadWrite), (1, 0, ReadWrite)]), "G2");
        assert_eq!(classify(&[(0, 1, RealTime), (1, 0, ReadWrite)]), "G-single-realtime");
        // A cycle without real-time edges is preferred, even if it is longer.
        let both = [
            (0, 1, WriteWrite),
            (1, 2, WriteWrite),
            (2, 0, WriteWrite),
            (0, 3, RealTime),
            (3, 0, WriteWrite),
        ];
        assert_eq!(find_cycle(&both), Some(("G0".to_owned(), vec![0, 1, 2])));
    }

    #[test]
    fn reports_only_the_shortest_cycle() {
        use Dependency::WriteWrite;
        let mut edges: Vec<(usize, usize, Dependency)> =
            (0..50).map(|node| (node, node + 1, WriteWrite)).collect();
        edges.extend([
            (50, 0, WriteWrite),
            (20, 18, WriteWrite),
            (50, 51, WriteWrite),
            (51, 52, WriteWrite),
        ]);
        assert_eq!(find_cycle(&edges), Some(("G0".to_owned(), vec![18, 19, 20])));
    }
}
