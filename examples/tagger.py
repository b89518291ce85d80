"""Fine-tunes a pretrained encoder to tag names in sentences: mpirun -np 3 python tagger.py [FILE]

FILE has a word and its tag, such as B-PER, I-PER or O, at the start and the end of each line, and an empty line
between sentences, as in CoNLL. Of five sentences, one is for validation and one for the test. Without FILE, it takes a
few of its own.

The same command resumes an interrupted run, and with more --epochs it trains on, on any number of ranks.
It needs the package transformers, and downloads all-MiniLM-L6-v2 (90 MB) once.
"""

import argparse
from functools import partial
from itertools import groupby
from pathlib import Path

import torch
import transformers
from torch.utils.data import DataLoader
from transformers import AutoModelForTokenClassification, AutoTokenizer, DataCollatorForTokenClassification

import nnlo
from nnlo.model import WholeSetMetric

IGNORED = -100
SENTENCES = """
Anna/B-PER lives in Lisbon/B-LOC .
The night train from Vienna/B-LOC was so late that Omar/B-PER Haddad/I-PER missed the first talk of the day .
Ask Mei/B-PER .
It rained in New/B-LOC York/I-LOC all week .
Omar/B-PER flew to Lisbon/B-LOC .
Nobody has seen the key to the cellar since spring .
Last winter Peter/B-PER Novak/I-PER moved from Oslo/B-LOC to Cape/B-LOC Town/I-LOC , where his sister runs a bakery .
Nairobi/B-LOC is far away .
Maria/B-PER Costa/I-PER wrote to Anna/B-PER .
On Monday Peter/B-PER Costa/I-PER left New/B-LOC York/I-LOC for good .
The ferry to Oslo/B-LOC leaves at noon , and Mei/B-PER Lin/I-PER has the tickets .
Thank you , Peter/B-PER .
We met Anna/B-PER Berg/I-PER at a small station north of Vienna/B-LOC .
The soup is cold .
Maria/B-PER has never been to Oslo/B-LOC or Nairobi/B-LOC .
"""


def read_own_sentences():
    """Each sentence as a list of pairs of a word and its tag."""
    lines = SENTENCES.strip().splitlines()
    return [[tuple(word.split("/")) if "/" in word else (word, "O") for word in line.split()] for line in lines]


def read_sentences(path):
    """The same from a file."""
    if not path.is_file():
        raise SystemExit(f"there is no file {path}: name one with tagged words, or none")
    lines = [line.split() for line in path.read_text(encoding="utf-8").splitlines()]
    blocks = [list(block) for has_words, block in groupby(lines, key=bool) if has_words]
    if any(len(columns) < 2 for block in blocks for columns in block):
        raise SystemExit(f"{path} has a line without a tag: write each word as 'Lisbon B-LOC'")
    return [[(columns[0], columns[-1]) for columns in block] for block in blocks if block[0][0] != "-DOCSTART-"]


def encode(sentence, tokenizer, tags):
    """A sample in which only the first token of each word has a label."""
    tokens = tokenizer([word for word, _ in sentence], is_split_into_words=True, truncation=True)
    labels = []
    previous = None
    for word in tokens.word_ids():
        is_first = word is not None and word != previous
        labels.append(tags.index(sentence[word][1]) if is_first else IGNORED)
        previous = word
    return {**tokens, "labels": labels}


def load(samples, batch, tokenizer, shuffle):
    """The collator pads only to the longest sentence that it gets, and so a part with short ones takes less time."""
    pad = DataCollatorForTokenClassification(tokenizer)
    return DataLoader(samples, batch, shuffle, generator=torch.Generator().manual_seed(0), collate_fn=pad)


def find_entities(numbers, tags):
    """The kind and the first and last word of each entity, given the numbers of a sentence's tags."""
    entities = []
    for word, number in enumerate(numbers):
        position, _, kind = tags[number].rpartition("-")
        if position == "I" and entities and entities[-1][0] == kind and entities[-1][2] == word - 1:
            entities[-1] = (kind, entities[-1][1], word)
        elif kind != "O":
            entities.append((kind, word, word))
    return set(entities)


def score_entities(logits, labels, tags):
    """The F1 of whole entities. It is no mean over sentences, so it needs the whole set at once."""
    hits = 0
    total = 0
    for predicted, true in zip(logits.argmax(-1), labels, strict=True):
        is_word = true != IGNORED
        found = find_entities(predicted[is_word].tolist(), tags)
        expected = find_entities(true[is_word].tolist(), tags)
        hits += len(found & expected)
        total += len(found) + len(expected)
    return 2 * hits / max(total, 1)


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", nargs="?", type=Path, metavar="FILE")
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2", help="a hub's name, or a folder")
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--batch", type=int, default=6, help="the sentences of all ranks together")
    parser.add_argument("--lr", type=float, default=2e-4)
    parser.add_argument("--exact", action="store_true", help="in float64 and without dropout, to compare runs")
    parser.add_argument("--output", type=Path, default=Path("tagger"), help="the folder for the model and checkpoints")
    return parser.parse_args()


def main():
    arguments = parse_arguments()
    is_main = nnlo.rank() == 0
    transformers.logging.disable_progress_bar()
    if not is_main:
        transformers.logging.set_verbosity_error()  # one report on the new layer is enough

    sentences = read_sentences(arguments.file) if arguments.file else read_own_sentences()
    tags = sorted({tag for sentence in sentences for _, tag in sentence})
    tokenizer = AutoTokenizer.from_pretrained(arguments.model, add_prefix_space=True)
    samples = [encode(sentence, tokenizer, tags) for sentence in sentences]
    validation = samples[3::5]
    test = samples[4::5]
    training = [sample for number, sample in enumerate(samples) if number % 5 < 3]

    torch.manual_seed(0)
    model = AutoModelForTokenClassification.from_pretrained(arguments.model, id2label=dict(enumerate(tags))).train()
    if arguments.exact:
        model.double()
        for module in model.modules():
            if isinstance(module, torch.nn.Dropout):
                module.p = 0.0

    metrics = {"acc": "acc", "entity_f1": WholeSetMetric(partial(score_entities, tags=tags), higher_is_better=True)}
    nnlo.fit(
        model,
        load(training, arguments.batch, tokenizer, shuffle=True),
        load(validation, arguments.batch, tokenizer, shuffle=False),
        optimizer=torch.optim.AdamW(model.parameters(), arguments.lr),
        metrics=metrics,
        epochs=arguments.epochs,
        sample_sizes=[len(sample["input_ids"]) for sample in training],
        checkpoint=arguments.output / "checkpoints",
        restore="auto",
    )
    scores = nnlo.evaluate(model, load(test, arguments.batch, tokenizer, shuffle=False), metrics=metrics)

    if is_main:
        model.save_pretrained(arguments.output)
        tokenizer.save_pretrained(arguments.output)
        print(f"on the test set, the F1 of entities is {scores['entity_f1']:.6f}; the model is in {arguments.output}")


if __name__ == "__main__":
    main()
