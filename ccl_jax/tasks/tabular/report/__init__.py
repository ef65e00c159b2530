"""The report on a model of a table. Every number comes from sums, so real sites can pool it.

content      the numbers of a report, as a plain value
scores       metrics with intervals, from the predictions for some rows
_curves      calibration and ROC curves
_patients    the characteristics of the rows
effects      the influence of each column, and effects.csv
page         the HTML file, with figures
"""
