"""The real rules on a virtual clock and disk, for the simulations in the folder above."""
