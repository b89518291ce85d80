"""Steps of the set-up that prepare one rank: its data, its probe of the model, its optimizer and the centre weights.

`set_up` in `manager/setup/steps.py` calls them in their order.
"""
