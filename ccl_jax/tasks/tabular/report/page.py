"""Writes a report as one HTML file, which has no scripts and loads nothing.

The page is a tree of elements, whose serialisation escapes all text.
"""

import base64
import io
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from ccl_jax import plots
from ccl_jax.tasks.tabular.preprocessing import Preprocessing
from ccl_jax.tasks.tabular.report import effects, figures
from ccl_jax.tasks.tabular.report._patients import Line
from ccl_jax.tasks.tabular.report.content import Report, Scores
from ccl_jax.tasks.tabular.schema import FEWEST_PATIENTS

ALL_SITES, HIDDEN = "all sites", "hidden"

_METRICS = {
    "auc": "AUC",
    "accuracy": "accuracy (%)",
    "balanced_accuracy": "balanced accuracy (%)",
    "c_index": "C-index",
    "rmse": "RMSE",
    "r2": "R²",
}
_POLICY = "default-src 'none'; img-src data:; style-src 'unsafe-inline'"
_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; color: #1a1a1a; background: white; max-width: 58rem;
  margin: 2rem auto; padding: 0 1rem; overflow-wrap: anywhere; }
h1 { font-size: 1.6rem; }
h2 { font-size: 1.2rem; margin-top: 2.2rem; }
table { border-collapse: collapse; border-block: 2px solid; font-variant-numeric: tabular-nums; }
th, td { padding: 0.15rem 0.8rem; text-align: right; overflow-wrap: normal; }
th { border-bottom: 1px solid; }
th:first-child, td:first-child, .text th, .text td { text-align: left; }
tr:nth-child(even) { background: #f4f4f4; }
img { display: block; max-width: 100%; margin: 1rem 0; }
img, tr { break-inside: avoid; }
"""


class Setting(NamedTuple):
    """The circumstances of a report, in sentences.

    Attributes:
      whose: The name of the rows that it covers as a whole, such as `ALL_SITES`.
      origin: How the model was trained, and on which rows it is tested.
      sent: What has left the site.
      messages: The content and the protection of each kind of message.
      omitted: The parts that the circumstances rule out.
    """

    whose: str
    origin: Sequence[str]
    sent: str
    messages: Sequence[Sequence[str]] = ()
    omitted: Sequence[str] = ()


def html(fitted: Preprocessing, report: Report, setting: Setting, has_figures: bool = True) -> str:
    """Returns the page."""

    def figure(text: str, draw: Callable[..., Any], *arguments: Any) -> list[Element]:
        if has_figures:
            with plots.attempt(text), plots.plain_text():
                return [_image(draw(*arguments), text)]
        return []

    title = f"Prediction of {fitted.label.name}"
    head = _element(
        "head",
        _element("meta", charset="utf-8"),
        _element("meta", name="viewport", content="width=device-width, initial-scale=1"),
        _element("meta", **{"http-equiv": "Content-Security-Policy", "content": _POLICY}),
        _element("title", title),
        _element("style", _STYLE),
    )
    sent = [_element("p", setting.sent)]
    if setting.messages:
        sent.append(_table(["content", "protection"], setting.messages, **{"class": "text"}))
    omitted = [*setting.omitted, *report.omitted, *_usual_omissions(report, has_figures)]
    body = _element(
        "body",
        _element("h1", title),
        _element("p", " ".join([_describe_model(fitted), *setting.origin])),
        _section("Patients", *_characteristics(report)),
        _section("Scores", *_scores(fitted, report, setting.whose)),
        _section("Calibration and discrimination", *_calibration(fitted, report, figure)),
        _section("Effects", *_effects(fitted, report, figure)),
        _section("What left this site", *sent),
        _section("Omitted", _element("ul", *(_element("li", text) for text in omitted))),
    )
    page = _element("html", head, body, lang="en")
    ElementTree.indent(page)
    text = ElementTree.tostring(page, encoding="unicode", method="html")
    return f"<!DOCTYPE html>\n{text}\n".encode(errors="replace").decode()


def score_table(named: Sequence[tuple[str, Scores]]) -> tuple[list[str], list[list[str]]]:
    """Returns the header and the lines of a table of scores, for the page and for a terminal."""
    names, lines = list(named[0][1].metrics), []
    for site, (rows, metrics) in named:
        cells = [site, HIDDEN if rows is None else f"{rows:,}"]
        for name in names:
            scale, form = (100, ".1f") if "%" in _METRICS[name] else (1, ".3f")
            numbers = [math.nan if x is None else scale * x for x in metrics[name]]
            cells.append(_with_interval(numbers, ".4g" if name == "rmse" else form, HIDDEN))
        lines.append(cells)
    return ["site", "rows", *(f"{_METRICS[name]} [95% CI]" for name in names)], lines


def _describe_model(fitted: Preprocessing) -> str:
    if fitted.is_linear:
        kind = "a linear regression" if fitted.is_regression else "a logistic regression"
        kind = "linear in the logarithm of the hazard" if fitted.survival else kind
    else:
        has_network = fitted.has_network and not fitted.is_public
        kind = f"additive{', with a small neural network' * has_network}"
    hazards = " Its hazards are proportional, and constant within intervals of time."
    inputs = len(fitted.input_names)
    return (
        f"The model has {inputs:,} input{'s' * (inputs > 1)}, and is {kind}."
        f"{hazards if fitted.survival else ''}"
    )


def _characteristics(report: Report) -> Iterator[Element]:
    def cells(line: Line) -> Iterator[str]:
        if not line.column:
            yield line.level
        else:
            yield f"{line.column}: {line.level}" if line.level else f"{line.column}, mean (SD)"
        for cell in line.cells:
            if cell is None:
                yield HIDDEN
            elif line.level:
                yield f"{cell[0]:,.0f}" + f" ({cell[1]:.1%})" * bool(line.column)
            else:
                digits = max(0, 2 - math.floor(math.log10(cell[1] or 1)))
                yield f"{cell[0]:,.{digits}f} ({cell[1]:,.{digits}f})"

    rows, patients, *others = report.characteristics
    lines = [rows, *([patients] if patients.cells != rows.cells else []), *others]
    yield _table(["", *report.samples], [list(cells(line)) for line in lines])


def _scores(fitted: Preprocessing, report: Report, whose: str) -> Iterator[Element]:
    yield _table(*score_table([(whose, report.pooled), *report.sites.items()]))
    sentences = [
        f"The scores are measured on the {report.samples[-1]}. The 95% confidence intervals (CI) come "
        "from a jackknife over patients, and hold for this trained model."
    ]
    if fitted.survival:
        sentences.append(
            "The C-index is Harrell's: the share of comparable pairs in which the earlier event has "
            "the higher predicted risk."
        )
    if fitted.label.classes:
        sentences.append("The accuracy is that of the most probable class.")
    yield _element("p", " ".join(sentences))


def _calibration(
    fitted: Preprocessing, report: Report, figure: Callable[..., list[Element]]
) -> Iterator[Element]:
    if not report.curves:
        return
    yield from figure("Calibration and ROC curves", figures.curves, report.curves)
    form = ".4g" if fitted.is_regression else ".1%"
    lines = [
        [x.outcome, f"{x.predicted:{form}}", f"{x.observed:{form}}", _with_interval(x.slope, ".2f")]
        for x in report.curves
    ]
    yield _table(["outcome", "mean prediction", "observed", "calibration slope [95% CI]"], lines)
    text = (
        "Each point of the calibration curve is a group of rows with similar predictions. A slope of "
        "1 is ideal, and a smaller one means that the predictions are too extreme."
    )
    if fitted.survival:
        text += (
            " Observed risks are Kaplan-Meier estimates, and the slope covers the whole follow-up. The "
            "ROC curve compares the events up to each time with the rows that outlast it, and weights "
            "them for censoring."
        )
    yield _element("p", text)


def _effects(
    fitted: Preprocessing, report: Report, figure: Callable[..., list[Element]]
) -> Iterator[Element]:
    ratio, caution = effects.ratio_name(fitted), "These are associations, which need not be causal."
    if report.shapes:
        yield from figure("The effect of each column", figures.shapes, fitted, report.shapes)
        yield _element(
            "p",
            "Each panel varies one column of a reference row, which has the mean of each number and "
            "the first category of each other column. The strongest effects come first. For "
            f"coefficients with intervals, train with --model=linear. {caution}",
        )
    if not report.effects:
        return
    yield from figure("Forest plot", figures.forest, fitted, report.effects)
    lines = []
    for x in (x for x in report.effects if x.column):
        numbers = [effects.exponential(y) if ratio else y for y in (x.coefficient, x.low, x.high)]
        # A small unit has a small effect, which needs more decimals.
        form = f".{2 + _leading_zeros(x.error or x.coefficient)}f"
        p_value = (
            [] if x.p_value is None else ["<0.001" if x.p_value < 1e-3 else f"{x.p_value:.3f}"]
        )
        lines.append([figures.term(x, fitted), _with_interval(numbers, form), *p_value])
    name = ratio or "coefficient"
    yield _table(["input", *([name] if fitted.is_public else [f"{name} [95% CI]", "p"])], lines)
    sentences = ["Each effect is adjusted for all other inputs, and comes from the training rows."]
    if classes := fitted.label.classes:
        compared = classes[1] if len(classes) == 2 else "the class in parentheses"
        sentences.append(f"The odds are those of {compared} against {classes[0]}.")
    if fitted.is_public:
        sentences.append(
            "Privacy noise and clipping affect these values, so they have no intervals."
        )
    yield _element("p", " ".join([*sentences, caution]))


def _leading_zeros(value: float) -> int:
    return min(max(0, -math.floor(math.log10(abs(value) or 1)) - 1), 12)


def _usual_omissions(report: Report, has_figures: bool) -> Iterator[str]:
    yield (
        f"Counts and means of fewer than {FEWEST_PATIENTS} patients are hidden, and so are further "
        "counts from which they would follow. A count of 0 is shown."
    )
    yield (
        f"Scores are hidden if fewer than {FEWEST_PATIENTS} patients have an event, or are outside "
        f"the main class. The smallest other site then shows only its first metric. "
        f"Each step of a curve covers at least {FEWEST_PATIENTS} rows."
    )
    if len(report.shapes) > figures.MOST_SHAPES:
        yield f"Only the {figures.MOST_SHAPES} strongest of {len(report.shapes)} effects are drawn."
    if len(report.effects) > figures.MOST_EFFECTS + 1:
        yield f"The forest plot has only the first {figures.MOST_EFFECTS} effects."
    if not has_figures:
        yield "The figures are omitted because of --nofigures."


def _with_interval(numbers: Sequence[float | None], form: str, absent: str = "undefined") -> str:
    known = [f"{x:{form}}" for x in numbers if x is not None and not math.isnan(x)]
    value, *limits = known or [absent]
    return f"{value} [{', '.join(limits)}]" if limits else value


def _element(tag: str, *content: Element | str, **attributes: str) -> Element:
    """Returns an element with either one text or other elements."""
    element = Element(tag, attributes)
    element.text = "".join(x for x in content if isinstance(x, str))
    element.extend(x for x in content if not isinstance(x, str))
    return element


def _section(title: str, *content: Element) -> Element:
    return _element("section", _element("h2", title), *(content or [_element("p", "See Omitted.")]))


def _table(header: Sequence[str], lines: Sequence[Sequence[str]], **attributes: str) -> Element:
    rows = [[_element("th", x) for x in header], *([_element("td", x) for x in y] for y in lines)]
    return _element("table", *(_element("tr", *cells) for cells in rows), **attributes)


def _image(figure: Any, description: str) -> Element:
    """Equal figures give equal bytes, without a date or random identifiers."""
    import matplotlib as mpl

    with mpl.rc_context({"svg.hashsalt": "report"}):
        plots.save(figure, file := io.BytesIO(), format="svg", metadata={"Date": None})
    source = f"data:image/svg+xml;base64,{base64.b64encode(file.getvalue()).decode()}"
    return _element("img", src=source, alt=description)
