"""The `research` command.

`main` chooses the subcommand. `fields` lists an experiment's options, `options` parses them, and
`help` explains them. The other files hold the subcommands:

prepare      new, tokenize, data
preflight    check, plan
doctor       doctor
train        train, resume
launch       launch
federate     federate
experiments  sweep, compare, reproduce
runs         runs, plot, board, clean
commands     evaluate, predict, sample, export, inspect

`main` imports all these files. So a subcommand imports JAX and other slow packages inside its
function, and `research --help` stays fast.
"""
