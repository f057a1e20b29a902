"""Read the times and loads of a trace, as people and monitoring tools save them.

`table` splits the text, `columns` chooses by `names`, and `times` and `numbers` parse the cells. A notation is chosen
for a whole column, never for one cell. If two notations fit and give different loads, the operator must name one.
"""
