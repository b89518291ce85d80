"""A tiny model of `transformers` with a batch for each task class that has a loss, and for further kinds of losses.

The samples of a batch have unequal numbers of labels, tokens or boxes wherever the task allows it. Two task
classes are missing: a model for decisions takes only one sample at a time, and one for RNN-T needs torchaudio.
"""

from __future__ import annotations

import torch
import transformers
from torch.utils.data import default_collate

SAMPLES = 8
WORDS = 20
LENGTH = 8
#: For each sample, the number of its labelled tokens, masked patches and the like.
COUNTS = torch.tensor([2, 1, 3, 2, 4, 3, 6, 5])

LAYERS = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
TEXT = {"vocab_size": WORDS, **LAYERS}
DECODER = {"num_key_value_heads": 2, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2, **TEXT}
VISION = {"image_size": 16, "patch_size": 4, **LAYERS}
AUDIO = {
    "conv_dim": (8, 8),
    "conv_kernel": (4, 2),
    "conv_stride": (4, 2),
    "num_conv_pos_embeddings": 4,
    "num_conv_pos_embedding_groups": 2,
    "apply_spec_augment": False,
    **TEXT,
}
TWO_STACKS = {
    "d_model": 16,
    "encoder_layers": 1,
    "decoder_layers": 1,
    "encoder_attention_heads": 2,
    "decoder_attention_heads": 2,
    "encoder_ffn_dim": 16,
    "decoder_ffn_dim": 16,
}
SERIES = {"num_input_channels": 2, "context_length": 8, "patch_length": 2, "patch_stride": 2, "d_model": 8}
EXPERTS = {"num_local_experts": 4, "num_experts_per_tok": 2, "experts_implementation": "eager", **DECODER}


def build(name, **settings):
    """The model in float64, without dropout."""
    model_class = getattr(transformers, name)
    config = model_class.config_class(**settings)
    _turn_off_dropout(config)
    return model_class(config).double()


def _turn_off_dropout(config):
    for key, value in list(vars(config).items()):
        if isinstance(value, transformers.PreTrainedConfig):
            _turn_off_dropout(value)
        elif ("drop" in key or "jitter" in key) and isinstance(value, float):
            setattr(config, key, 0.0)


def collate(samples):
    """As `default_collate`, but what has another shape for each image stays a list."""
    columns = {key: [sample[key] for sample in samples] for key in samples[0]}
    return {key: rows if _is_ragged(key, rows) else default_collate(rows) for key, rows in columns.items()}


def _is_ragged(key, rows):
    return isinstance(rows[0], dict) or key in ("mask_labels", "class_labels")


def floats(*shape):
    return torch.randn(SAMPLES, *shape, dtype=torch.float64)


def classes(count, *shape):
    return torch.randint(count, (SAMPLES, *shape))


def words(*shape):
    return torch.randint(3, WORDS - 1, (SAMPLES, *shape, LENGTH))


def first(length=LENGTH):
    """A mask of the first `COUNTS` positions."""
    return torch.arange(length) < COUNTS[:, None]


def tokens(labels=None):
    labels = words() if labels is None else labels
    return labels.masked_fill(~first(), -100)


def images(size=16):
    return floats(3, size, size)


def answers(beyond=()):
    """Questions; the answers of the samples `beyond` lie behind the end of the text."""
    start = classes(LENGTH - 1)
    start[list(beyond)] = LENGTH + 3
    return {"input_ids": words(), "start_positions": start, "end_positions": start + 1}


def boxes():
    return [
        {"class_labels": torch.randint(2, (count,)), "boxes": torch.rand(count, 4, dtype=torch.float64) / 4 + 0.25}
        for count in COUNTS.clamp(max=4).tolist()
    ]


def segments():
    counts = COUNTS.clamp(max=4).tolist()
    masks = [torch.randint(2, (count, 32, 32)).double() for count in counts]
    return {"mask_labels": masks, "class_labels": [torch.randint(2, (count,)) for count in counts]}


def swin():
    stages = {"depths": [1] * 4, "num_heads": [1] * 4, "out_indices": [1, 2, 3, 4]}
    return transformers.SwinConfig(image_size=32, patch_size=2, embed_dim=8, window_size=2, **stages)


def resnet():
    return transformers.ResNetConfig(embedding_size=8, hidden_sizes=[8] * 4, depths=[1] * 4, out_indices=[1, 2, 3, 4])


def causal_lm():
    return build("LlamaForCausalLM", **DECODER), {"input_ids": words(), "labels": tokens()}


def masked_lm():
    return build("BertForMaskedLM", **TEXT), {"input_ids": words(), "labels": tokens()}


def masked_lm_that_selects_tokens():
    """The first four samples have no label for their first token, as the labels of a causal model would not."""
    special = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2, "cls_token_id": 1, "sep_token_id": 2}
    model = build("ModernBertForMaskedLM", sparse_prediction=True, **special, **TEXT)
    labels = tokens()
    labels[:4] = labels[:4].roll(1, 1)
    return model, {"input_ids": words(), "labels": labels}


def seq_to_seq_lm():
    sizes = {"d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
    model = build("T5ForConditionalGeneration", vocab_size=WORDS, decoder_start_token_id=0, **sizes)
    return model, {"input_ids": words(), "labels": tokens()}


def sequence_classification():
    return build("BertForSequenceClassification", **TEXT), {"input_ids": words(), "labels": classes(2)}


def sequence_regression():
    return build("BertForSequenceClassification", num_labels=1, **TEXT), {"input_ids": words(), "labels": floats()}


def token_classification():
    return build("BertForTokenClassification", **TEXT), {"input_ids": words(), "labels": tokens(classes(2, LENGTH))}


def multiple_choice():
    return build("BertForMultipleChoice", **TEXT), {"input_ids": words(3), "labels": classes(3)}


def next_sentence_prediction():
    return build("BertForNextSentencePrediction", **TEXT), {"input_ids": words(), "labels": classes(2)}


def pretraining():
    batch = {"input_ids": words(), "labels": tokens(), "next_sentence_label": classes(2)}
    return build("BertForPreTraining", **TEXT), batch


def question_answering():
    return build("BertForQuestionAnswering", **TEXT), answers()


def question_answering_beyond_the_text():
    return build("BertForQuestionAnswering", **TEXT), answers(beyond=[6])


def document_question_answering():
    return build("LayoutLMForQuestionAnswering", **TEXT), answers()


def table_question_answering():
    types = torch.zeros(SAMPLES, LENGTH, 7, dtype=torch.int64)
    types[:, 2:, :3] = torch.tensor([[1, column, row] for row in (1, 2, 3) for column in (1, 2)])
    labels = (first() & (torch.arange(LENGTH) > 1)).long()
    batch = {"input_ids": words(), "token_type_ids": types, "labels": labels}
    return build("TapasForQuestionAnswering", **TEXT).float(), batch


def experts():
    return build("MixtralForCausalLM", **EXPERTS), {"input_ids": words(), "labels": tokens()}


def experts_with_load_balancing():
    return build("MixtralForCausalLM", output_router_logits=True, **EXPERTS), {"input_ids": words(), "labels": tokens()}


def experts_with_two_stacks():
    sizes = {"d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 2, "num_decoder_layers": 2, "num_heads": 2}
    sparse = {"num_experts": 2, "num_sparse_encoder_layers": 1, "num_sparse_decoder_layers": 1}
    model = build(
        "SwitchTransformersForConditionalGeneration", vocab_size=WORDS, decoder_start_token_id=0, **sizes, **sparse
    )
    return model.float(), {"input_ids": words(), "labels": tokens()}


def image_classification():
    return build("ViTForImageClassification", **VISION), {"pixel_values": images(), "labels": classes(2)}


def video_classification():
    model = build("VideoMAEForVideoClassification", num_frames=2, **VISION)
    return model, {"pixel_values": floats(2, 3, 16, 16), "labels": classes(2)}


def masked_image_modeling():
    model = build("ViTForMaskedImageModeling", encoder_stride=4, **VISION)
    return model, {"pixel_values": images(), "bool_masked_pos": first(16)}


def masked_autoencoder():
    decoder = {f"decoder_{key}": value for key, value in LAYERS.items()}
    return build("ViTMAEForPreTraining", **decoder, **VISION), {"pixel_values": images(), "noise": floats(16)}


def causal_image_modeling():
    model = build("ImageGPTForCausalImageModeling", vocab_size=WORDS, n_embd=16, n_layer=1, n_head=2)
    return model, {"input_ids": words(), "labels": tokens()}


def semantic_segmentation(ignored=()):
    sizes = {"depths": [1] * 4, "hidden_sizes": [8] * 4, "num_attention_heads": [1] * 4, "decoder_hidden_size": 8}
    labels = classes(2, 32, 32)
    labels[list(ignored), :20] = 255
    return build("SegformerForSemanticSegmentation", **sizes), {"pixel_values": images(32), "labels": labels}


def semantic_segmentation_with_void_pixels():
    return semantic_segmentation(ignored=[6])


def depth_estimation():
    sizes = {"depths": [1] * 4, "hidden_sizes": [8] * 4, "num_attention_heads": [1] * 4, "decoder_hidden_size": 8}
    return build("GLPNForDepthEstimation", **sizes), {"pixel_values": images(32), "labels": floats(32, 32).exp()}


def object_detection():
    model = build("YolosForObjectDetection", **VISION | {"image_size": [16, 16]}, num_detection_tokens=5)
    return model.float(), {"pixel_values": images().float(), "labels": _as_float32(boxes())}


def _as_float32(targets):
    return [target | {"boxes": target["boxes"].float()} for target in targets]


def image_segmentation():
    stacks = TWO_STACKS | {"d_model": 128, "encoder_attention_heads": 8, "decoder_attention_heads": 8}
    model = build("DetrForSegmentation", backbone_config=resnet(), num_queries=5, **stacks)
    masks = segments()["mask_labels"]
    labels = [target | {"masks": mask.float()} for target, mask in zip(_as_float32(boxes()), masks, strict=True)]
    return model.float(), {"pixel_values": images(64).float(), "labels": labels}


def instance_segmentation():
    decoder = transformers.DetrConfig(backbone_config=resnet(), num_queries=5, **TWO_STACKS | {"d_model": 32})
    sizes = {"fpn_feature_size": 32, "mask_feature_size": 32}
    model = build("MaskFormerForInstanceSegmentation", backbone_config=swin(), decoder_config=decoder, **sizes)
    labels = segments()
    labels["mask_labels"] = [masks.float() for masks in labels["mask_labels"]]
    return model.float(), {"pixel_values": images(32).float(), **labels}


def universal_segmentation():
    model = build("EomtForUniversalSegmentation", num_queries=5, num_blocks=1, train_num_points=16, **VISION)
    labels = segments()
    labels["mask_labels"] = [masks.float() for masks in labels["mask_labels"]]
    return model.float(), {"pixel_values": images().float(), **labels}


def zero_shot_image_classification():
    model = build("CLIPModel", text_config=DECODER, vision_config=VISION, projection_dim=8)
    return _with_loss(model), {"input_ids": words(), "pixel_values": images()}


def _with_loss(model):
    model.register_forward_pre_hook(lambda _, args, kwargs: (args, kwargs | {"return_loss": True}), with_kwargs=True)
    return model


def visual_question_answering():
    model = build("ViltForQuestionAnswering", vocab_size=WORDS, **VISION)
    batch = {"input_ids": words(), "pixel_values": images().float(), "labels": floats(2).sigmoid().float()}
    return model.float(), batch


def image_text_to_text():
    """Also the task class of multimodal language models."""
    parts = {
        "text_config": transformers.LlamaConfig(**DECODER),
        "vision_config": transformers.CLIPVisionConfig(**VISION),
    }
    model = build("LlavaForConditionalGeneration", image_token_index=WORDS - 1, vision_feature_layer=-1, **parts)
    places = torch.full((SAMPLES, 16), WORDS - 1)
    labels = torch.cat([torch.full_like(places, -100), tokens()], 1)
    return model, {"input_ids": torch.cat([places, words()], 1), "pixel_values": images(), "labels": labels}


def audio_classification():
    return build("Wav2Vec2ForSequenceClassification", **AUDIO), {"input_values": floats(64), "labels": classes(2)}


def audio_frame_classification():
    labels = torch.nn.functional.one_hot(classes(2, 8))
    return build("Wav2Vec2ForAudioFrameClassification", **AUDIO), {"input_values": floats(64), "labels": labels}


def audio_xvector():
    layers = {"tdnn_dim": (8, 8), "tdnn_kernel": (2, 1), "tdnn_dilation": (1, 1), "xvector_output_dim": 8}
    return build("Wav2Vec2ForXVector", **layers, **AUDIO), {"input_values": floats(64), "labels": classes(2)}


def ctc(reduction="mean"):
    model = build("Wav2Vec2ForCTC", ctc_loss_reduction=reduction, **AUDIO)
    return model, {"input_values": floats(128), "labels": tokens()}


def ctc_with_a_sum():
    return ctc("sum")


def speech_seq_to_seq():
    special = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2, "decoder_start_token_id": 1}
    sizes = {"vocab_size": WORDS, "num_mel_bins": 4, "max_source_positions": 4}
    model = build("WhisperForConditionalGeneration", **special, **sizes, **TWO_STACKS)
    return model, {"input_features": floats(4, 8), "labels": tokens()}


def text_to_spectrogram():
    stacks = {key: value for key, value in TWO_STACKS.items() if key != "d_model"}
    nets = {"speech_decoder_prenet_units": 8, "speech_decoder_postnet_units": 8, "speech_decoder_postnet_layers": 2}
    model = build("SpeechT5ForTextToSpeech", vocab_size=WORDS, hidden_size=16, num_mel_bins=4, **nets, **stacks)
    labels = floats(LENGTH, 4).masked_fill(~first()[..., None], -100)
    return model, {"input_ids": words(), "attention_mask": torch.ones_like(words()), "labels": labels}


def time_series_classification():
    model = build("PatchTSMixerForTimeSeriesClassification", num_layers=1, num_targets=2, **SERIES)
    return model, {"past_values": floats(8, 2), "target_values": classes(2)}


def time_series_regression():
    model = build("PatchTSMixerForRegression", num_layers=1, num_targets=2, **SERIES)
    return model, {"past_values": floats(8, 2), "target_values": floats(2)}


def time_series_prediction():
    sizes = {"patch_length": 4, "context_length": 8, "horizon_length": 4, "head_dim": 8}
    batch = {"past_values": floats(8), "freq": classes(1), "future_values": floats(4)}
    return build("TimesFmModelForPrediction", **sizes, **LAYERS), batch


def pose_estimation():
    head = {"upsample_out_channels": [8], "upsample_kernel_sizes": [4], "conv_out_channels": [8]}
    model = build(
        "Sapiens2ForPoseEstimation", head_config=head | {"conv_kernel_sizes": [1]}, pos_embed_rescale=None, **VISION
    )
    return model, {"pixel_values": images(), "labels": floats(2, 8, 8)}


def text_to_waveform():
    layers = {"hidden_size": 16, "ffn_dim": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = build("MusicgenForCausalLM", vocab_size=WORDS, pad_token_id=0, bos_token_id=0, num_codebooks=2, **layers)
    return model, {"labels": torch.stack([tokens(), tokens()], 2)}


def transducer():
    encoder = {"num_mel_bins": 8, "subsampling_conv_channels": 4, **LAYERS}
    sizes = {"vocab_size": WORDS, "decoder_hidden_size": 8, "num_decoder_layers": 1}
    model = build("ParakeetForTDT", encoder_config=encoder, blank_token_id=0, pad_token_id=0, **sizes)
    labels = tokens().clamp(min=0)
    batch = {"input_features": floats(64, 8).float(), "attention_mask": torch.ones(SAMPLES, 64, dtype=torch.int64)}
    return model.float(), batch | {"decoder_input_ids": torch.nn.functional.pad(labels, (1, 0)), "labels": labels}


def zero_shot_object_detection():
    sizes = TWO_STACKS | {"d_model": 32, "decoder_layers": 2, "num_queries": 5, "max_text_len": LENGTH}
    text = transformers.BertConfig(**TEXT | {"vocab_size": 1100})
    model = build("GroundingDinoForObjectDetection", backbone_config=swin(), text_config=text, **sizes)
    prompts = torch.tensor([101, 5, 1012, 6, 1012, 102]).expand(SAMPLES, 6)
    return model.float(), {"pixel_values": images(64).float(), "input_ids": prompts, "labels": _as_float32(boxes())}
