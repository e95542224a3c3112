"""Summarize measurements in a table."""

import statistics


def add_statistics_row(table, label, values, unit=" s"):
    """Add the count, median, 95th percentile and maximum of `values` to a table."""
    if values:
        ordered = sorted(values)
        percentile_95 = ordered[min(len(ordered) - 1, int(0.95 * len(ordered)))]
        figures = (statistics.median(values), percentile_95, ordered[-1])
        table.add_row(label, str(len(values)), *(f"{figure:.2f}{unit}" for figure in figures))
