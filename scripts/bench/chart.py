"""Draws torc's and etcd's rates as a self-contained SVG bar chart."""

from tables import Results, number

LABELS = {
    "get": "GET, lww",
    "put": "PUT, lww",
    "get-linearizable": "GET",
    "put-linearizable": "PUT",
    "put-new": "PUT, new keys",
    "cas": "Compare-and-set",
    "transfer": "Transfer",
    "transfer-10": "Transfer, busy keys",
}
# The background is transparent, and these have enough contrast on both white and black.
COLORS = {"torc": "#2f81f7", "etcd": "#c9772b"}
TEXT_COLOR = "#737b85"
WIDTH, LEFT, BAR_WIDTH_MAX, BAR_HEIGHT, GAP = 740, 160, 470, 20, 14


def svg(results: Results) -> str:
    rates = {row: [results.get(row, {}).get(name, {}).get("per_second") for name in COLORS] for row in LABELS}
    groups = {LABELS[row]: [float(rate) for rate in pair if rate] for row, pair in rates.items() if all(pair)}
    if not groups:
        raise ValueError(f"none of the rows {', '.join(LABELS)} was measured on both torc and etcd")
    highest = max(map(max, groups.values()))
    shapes, y = [f'<text x="{LEFT}" y="18" font-weight="bold">Operations per second</text>'], 32
    for label, pair in groups.items():
        shapes.append(f'<text x="{LEFT - 10}" y="{y + BAR_HEIGHT + 4}" text-anchor="end">{label}</text>')
        for (name, color), rate in zip(COLORS.items(), pair, strict=True):
            width = max(1, round(BAR_WIDTH_MAX * rate / highest))
            shapes.append(f'<rect x="{LEFT}" y="{y}" width="{width}" height="{BAR_HEIGHT - 2}" fill="{color}"/>')
            shapes.append(f'<text x="{LEFT + width + 6}" y="{y + 14}">{name} {number(rate)}</text>')
            y += BAR_HEIGHT
        y += GAP
    header = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{y}" viewBox="0 0 {WIDTH} {y}" role="img" '
        f'font-family="sans-serif" font-size="14" fill="{TEXT_COLOR}">'
    )
    return "\n".join([header, "<title>Operations per second of torc and etcd</title>", *shapes, "</svg>\n"])
